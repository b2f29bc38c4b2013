"""Reads which addresses IPVS serves outside conntrack, where conntrack sync does not find their connections.

With `net.ipv4.vs.conntrack`, which kube-proxy sets, each conntrack entry has the backend that IPVS chose. Its replica
is an ordinary DNAT, so another gateway continues the connection without IPVS' own table.
"""

import re
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

_SERVICE = re.compile(r"^(?:TCP|UDP|SCTP) +(?:([0-9A-F]{8})|\[([0-9a-f:]+)\]):", re.MULTILINE)
_CONNTRACK = Path("/proc/sys/net/ipv4/vs/conntrack")


def untracked_addresses() -> frozenset[str]:
    """Return the addresses of the virtual services in this thread's namespace, unless conntrack has them. Blocks."""
    with suppress(OSError):
        if _CONNTRACK.exists() and int(_CONNTRACK.read_text()):
            return frozenset()
        services = _SERVICE.findall(Path("/proc/thread-self/net/ip_vs").read_text())
        return frozenset(str(IPv4Address(int(ipv4, 16)) if ipv4 else IPv6Address(ipv6)) for ipv4, ipv6 in services)
    return frozenset()
