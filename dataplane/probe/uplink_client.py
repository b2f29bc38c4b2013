"""A temporary client on an edge, whose packets take the path of a client on the internet.

The edge's own connections skip prerouting and the forward chain. This client has a network namespace behind a veth
pair, and tc redirects its packets to the uplink's ingress, so rules and routes see them arrive on the uplink. Replies
return by the veth pair. The namespace has no name: the kernel removes it and the pair even if this process is killed.
"""

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from socket import AF_INET, AF_INET6
from typing import Any

from pyroute2 import IPRoute  # type: ignore[import-untyped]
from pyroute2.netlink.exceptions import NetlinkError  # type: ignore[import-untyped]

from dataplane.errors import KernelRefused
from dataplane.host.namespace import anonymous_namespace, in_namespace

SOURCES = {4: ip_network("198.18.0.0/15"), 6: ip_network("2001:2::/48")}
"""The benchmarking ranges (RFC 2544, RFC 5180): no real client has these addresses, and they are not private."""
_MAC = "02:62:67:70:6c:62"
"""Both ends have this address, so they need neither ARP nor NDP, which a firewall might drop."""
_IFF_UP, _IFF_NOARP, _IFA_F_NODAD, _ETH_P_ALL, _INGRESS = 0x1, 0x80, 0x2, 0x3, 0xFFFF0000
_MAX_POLLS = 1000
_IPV4_SETTINGS = Path("/proc/sys/net/ipv4/conf")


@dataclass(frozen=True)
class UplinkClient:
    """A network namespace on an edge that simulates an internet client with the source `address`.

    `uplink` is the interface on which its packets appear to arrive, or "" if they could not be redirected there.
    """

    namespace: str
    address: str
    uplink: str
    edge_address: str
    """The address that the edge uses towards the internet."""


@contextmanager
def uplink_client(version: int) -> Iterator[UplinkClient]:
    """Yield a temporary network namespace that simulates an IPv4 or IPv6 internet client. Raises KernelRefused."""
    address, name = str(SOURCES[version][1 + secrets.randbelow(0xFFFF)]), f"bgplbv{secrets.token_hex(3)}"
    family, bits = AF_INET if version == 4 else AF_INET6, SOURCES[version].max_prefixlen
    flags = {"flags": _IFF_UP | _IFF_NOARP, "change": _IFF_UP | _IFF_NOARP, "address": _MAC}
    with ExitStack() as stack:
        descriptor, host = stack.enter_context(anonymous_namespace()), stack.enter_context(IPRoute())
        namespace = f"/proc/self/fd/{descriptor}"
        try:
            (route,) = host.route("get", dst=address)
            (uplink,) = host.link("get", index=route.get("oif"))
            host.link("add", ifname=name, kind="veth", peer={"ifname": "eth0", "net_ns_fd": descriptor})
            (outside,) = host.link_lookup(ifname=name)
            stack.callback(host.link, "del", index=outside)
            host.link("set", index=outside, **flags)
            host.route("add", dst=f"{address}/{bits}", oif=outside)
            with in_namespace(namespace), IPRoute() as client:
                (inside,) = client.link_lookup(ifname="eth0")
                client.link("set", index=inside, **flags)
                client.addr("add", index=inside, address=address, prefixlen=bits, flags=_IFA_F_NODAD)
                client.route("add", family=family, dst_len=0, oif=inside)
            _await_up(host, outside)
        except NetlinkError as error:
            raise KernelRefused(error.code, f"to set up a test client with the address {address}") from error
        can_redirect = not (version == 4 and _has_strict_rp_filter(uplink.get("ifname")))
        redirected = can_redirect and _redirect(host, outside, uplink["index"])
        yield UplinkClient(namespace, address, uplink.get("ifname") if redirected else "", route.get("prefsrc"))


def _await_up(host: Any, index: int) -> None:
    """Poll until the interface can send. After its peer has come up, it drops packets until a kernel worker has run."""
    for _ in range(_MAX_POLLS):
        if host.link("get", index=index)[0].get("operstate") == "UP":
            return


def _has_strict_rp_filter(device: str) -> bool:
    """Return whether strict IPv4 reverse path filtering (rp_filter = 1) is in effect on this interface."""
    return max(int((_IPV4_SETTINGS / each / "rp_filter").read_text()) for each in ("all", device)) == 1


def _redirect(host: Any, source: int, target: int) -> bool:
    """Make packets from interface `source` arrive on `target`. Returns False if the kernel lacks the tc modules."""
    action = {"kind": "mirred", "direction": "ingress", "action": "redirect", "ifindex": target}
    every_packet = {"protocol": _ETH_P_ALL, "keys": ["0x0/0x0+0"], "target": 1}
    with suppress(NetlinkError):
        host.tc("add", "ingress", source, _INGRESS)
        host.tc("add-filter", "u32", source, parent=_INGRESS, action=action, **every_packet)
        return True
    return False
