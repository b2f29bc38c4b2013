"""The table ``inet bgplb_portless``, which lists the tenants' new flows of protocols without ports, such as ESP.

NAT can tell such flows apart only by their server. The kernel drops a second one silently, after the last rule, so each
of its packets is a flow's first again. Only first packets enter a NAT chain: other traffic never meets this table.
"""

import sys
from collections.abc import Collection
from socket import IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from typing import NamedTuple

from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft import program
from dataplane.nft.clients import expiring_elements
from dataplane.nft.owned import OwnedTable
from dataplane.nft.syntax import quoted
from fsm.numbers import NftTable, Snat

TABLE = f"inet {NftTable.PORTLESS}"
LISTED_S = 15
"""Less than conntrack keeps any flow. So a listed flow that has no entry was refused one, and did not just expire."""
MAX_ELEMENTS = 2048
"""For each IP version. A full set drops nothing."""
_ORDINARY = ", ".join(map(str, (IPPROTO_ICMP, IPPROTO_TCP, IPPROTO_UDP, IPPROTO_ICMPV6)))
_FAMILIES = {"ip": 4, "ip6": 16}
"""The bytes of an address."""


class Attempt(NamedTuple):
    """A flow's first packet before source NAT, with the conntrack zone of its sender. Addresses are packed."""

    zone: int
    source: bytes
    server: bytes
    protocol: int


def script(devices: Collection[str]) -> str:
    """Render the table for the flows that leave through these interfaces."""
    options = f"size {MAX_ELEMENTS}; flags dynamic,timeout; timeout {LISTED_S}s;"
    lines = [f"table {TABLE} {{"]
    rules = [f"type nat hook postrouting priority {Snat.PORTLESS};", f"meta l4proto {{ {_ORDINARY} }} accept"]
    for ip in _FAMILIES:
        flow = f"{ip} saddr . {ip} daddr . meta l4proto"
        lines.append(f"set first_{ip} {{ typeof ct zone . {flow}; {options} }}")
        record = f"update @first_{ip} {{ ct original zone . {flow} }}"
        rules += (f"oifname {quoted(device)} {record}" for device in sorted(devices))
    return "\n".join([program.removal(TABLE), *lines, "chain first {", *rules, "}", "}\n"])


class PortlessFlows:
    """Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._table = OwnedTable(TABLE, namespace)
        self._socket = NetlinkSocket(NETLINK_NETFILTER, namespace)

    async def ensure(self, devices: Collection[str]) -> None:
        """List the flows that leave through `devices`. Without any, delete the table."""
        await self._table.ensure(script(devices) if devices else None)

    def attempts(self) -> list[Attempt]:
        """Return the flows that have begun, or tried to, within `LISTED_S`. It blocks."""
        return [
            Attempt(int.from_bytes(key[:2], sys.byteorder), key[4 : 4 + size], key[4 + size : -4], key[-4])
            for ip, size in _FAMILIES.items()
            for key, _ in expiring_elements(self._socket, NftTable.PORTLESS, f"first_{ip}")
        ]

    def close(self) -> None:
        self._socket.close()
