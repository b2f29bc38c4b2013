"""The table ``inet bgplb_flows``, which lists the TCP connections through an edge that has no need for conntrack.

Conntrack would cost every packet several times as much, and would drop new clients once it is full. Here only a
pool's SYN-ACK and its pushed data renew an element, so a SYN flood leaves nothing behind. A full set drops nothing.
"""

import socket
from collections.abc import Iterator, Sequence

from dataplane.conntrack import wire
from dataplane.conntrack.wire import Connection
from dataplane.netlink.wire import attributes
from dataplane.nft import netlink
from dataplane.nft.netlink import Attr
from dataplane.nft.owned import OwnedTable
from dataplane.nft.tunnel_match import tunnel_match
from dataplane.segments import IPV4_ENDS
from fsm.numbers import NftTable, Priority

TABLE = f"inet {NftTable.FLOWS}"
MAX_ELEMENTS = 250_000
"""For each IP version."""
OPENED_S, ANSWERED_S = 600, 86_400
"""How long a connection stays listed after its handshake, and after the pool has last sent data."""
_SAMPLING = "meta length >= 1280 meta random & 31 != 0 accept"
"""A download pushes every other segment, and a few of them suffice."""
_FAMILIES = {4: "ip", 6: "ip6"}
_REQUEST = "{ip} saddr . {ip} daddr . tcp sport . tcp dport"
_REPLY = "{ip} daddr . {ip} saddr . tcp dport . tcp sport"
_SETS = tuple(f"open{version}" for version in _FAMILIES)


def script(interface_prefix: str, group: int = 0) -> str:
    """Render the table. An element has the ends of a connection's requests. See `tunnel_match` for `group`."""
    not_from_pool, not_to_pool = (tunnel_match(side, f"{interface_prefix}g*", group, negated=True) for side in "io")
    options = f"size {MAX_ELEMENTS}; flags dynamic,timeout; timeout {ANSWERED_S}s; gc-interval 10s;"
    types = "ipv{0}_addr . ipv{0}_addr . inet_service . inet_service"
    sets = [f"set open{version} {{ type {types.format(version)}; {options} }}" for version in _FAMILIES]
    chains = {
        "opened": _changes("update", f"{_REPLY} timeout {OPENED_S}s"),
        "closed": _changes("delete", _REPLY),
        "change": ["tcp flags & (fin|rst) != 0 goto closed", "tcp flags & ack != 0 goto opened"],
        "request": ["tcp flags & rst == 0 accept", f"{not_to_pool} accept", *_changes("delete", _REQUEST)],
        "note": [
            f"{not_from_pool} goto request",
            "tcp flags & (fin|syn|rst) != 0 goto change",
            _SAMPLING,
            *_changes("update", _REPLY),
        ],
        "forward": [
            f"type filter hook forward priority {Priority.COUNT_LAST};",
            "tcp flags & (fin|syn|rst|psh) != 0 goto note",
        ],
    }
    lines = [line for name, rules in chains.items() for line in (f"chain {name} {{", *rules, "}")]
    return "\n".join([f"table {TABLE} {{", *sets, *lines, "}\n"])


def _changes(verb: str, element: str) -> list[str]:
    return [f"{verb} @open{version} {{ {element.format(ip=ip)} }} accept" for version, ip in _FAMILIES.items()]


class OpenFlows:
    """Keeps the table in one network namespace, and reads it. Methods raise DataplaneError."""

    def __init__(self, namespace: str | None = None) -> None:
        self._owned, self._namespace = OwnedTable(TABLE, namespace, large_sets=True), namespace

    async def ensure(self, wanted: str | None) -> None:
        """Install a `script` unless the kernel has it, keeping the listed connections. None removes the table."""
        await self._owned.ensure(wanted, keep=_SETS)

    def read(self) -> Iterator[Connection]:
        """Return the connections as conntrack would list them. The call blocks, and the iteration does not."""
        with netlink.connect(self._namespace) as sock:
            messages = [message for name in _SETS for message in netlink.element_lists(sock, TABLE, name)]
        return (_flow(each) for message in messages for _, each in attributes(netlink.elements_in(message), 0))

    def still_listed(self, connections: Sequence[bytes]) -> list[bytes]:
        """Return those of a few connections, given by the ends of their requests, that the table lists."""
        with netlink.connect(self._namespace) as sock:
            return [ends for ends in connections if netlink.has_element(sock, TABLE, _set_for(ends), _key(ends))]


def _set_for(ends: bytes) -> str:
    return "open4" if len(ends) == IPV4_ENDS else "open6"


def _key(ends: bytes) -> bytes:
    addresses, ports = ends[:-4], (ends[-4:-2], ends[-2:])
    return addresses + b"".join(port.ljust(4, b"\0") for port in ports)


def _flow(element: bytes) -> Connection:
    key = netlink.fields_of(netlink.fields_of(element)[Attr.ELEMENT_KEY])[Attr.DATA_VALUE]
    size = len(key) // 2 - 4  # each port is padded to four bytes
    client, pool = (key[:size], key[-8:-6]), (key[size:-8], key[-4:-2])
    return Connection(socket.IPPROTO_TCP, *client, *pool, *pool, *client, wire.ESTABLISHED, wire.SEEN_REPLY, 0)
