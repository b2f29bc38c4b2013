"""The table ``inet bgplb_path``, which counts TCP handshakes before and after the host's firewall, and drops nothing.

Every packet of the host pays for each base chain on its hook. So only the chains that count what *leaves* are always
attached, with a NAT chain that counts new connections and sees no later packet. The chains of a `Side` count what
*enters*, and are attached while the others give a reason to suspect a loss.

The rules name no pool, and need no conntrack on an edge. The table also holds the rules of `dataplane.nft.clients`, and
those that record closed UDP ports and datagrams that are too big.
"""

import errno
import json
import socket
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple

from dataplane.errors import suppress_errno
from dataplane.host.namespace import in_namespace
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft import clients, netlink, program
from dataplane.nft.clients import MAX_PORTS, expiring_elements
from dataplane.nft.matches import any_tunnel
from dataplane.nft.owned import OwnedTable
from dataplane.nft.syntax import quoted
from dataplane.nft.tunnel_match import tunnel_match
from fsm.numbers import Dnat, NftTable, Priority

_QUALIFIED_TABLE = f"inet {NftTable.PATH}"
KNOWN_S = 3600
HANDSHAKES = ("requests_in", "known_in", "requests_out", "replies_in", "replies_out")
COUNTED = (*HANDSHAKES, "arrived", "probed", "unmarked")
"""Each exists per IP version. `arrived` are new TCP connections, including those to an edge itself, and the `probed`
ones from an edge to a gateway's responder."""

_FAMILIES = ((4, "ip"), (6, "ip6"))
_SYN, _SYN_ACK = (f"tcp flags & (fin|syn|rst|ack) == {flags}" for flags in ("syn", "syn|ack"))


class Side(Enum):
    """The packets whose entry into the host can be counted on demand."""

    REQUESTS = auto()
    REPLIES = auto()


class PathTable(NamedTuple):
    """`resting` replaces the table. `optional` has the further base chains of each side, by name.

    Without `counts_arrivals`, the resting table cannot tell a host without clients from one that drops them all.
    """

    resting: str
    optional: Mapping[Side, Mapping[str, str]]
    counts_arrivals: bool

    def attaching(self, sides: Collection[Side]) -> str:
        chains = [chain for side in Side if side in sides for chain in self.optional[side].values()]
        return "\n".join([f"table {_QUALIFIED_TABLE} {{", *chains, "}\n"]) if chains else ""

    def detaching(self, sides: Collection[Side]) -> str:
        names = (name for side in Side if side in sides for name in self.optional[side])
        return "".join(f"{verb} chain {_QUALIFIED_TABLE} {name}\n" for name in names for verb in ("flush", "delete"))

    def script(self, sides: Collection[Side] = tuple(Side)) -> str:
        return self.resting + self.attaching(sides)


def for_edge(prefix: str, *, tracked: bool, group: int) -> PathTable:
    """Return an edge's table. `tracked` means that it needs conntrack anyway. See `tunnel_match` for `group`."""
    inward, outward = (tunnel_match(side, f"{prefix}*", group) for side in "oi")
    replies = f"{_SYN_ACK} {outward}"
    always = [
        _chain("prerouting_syn", _count("replies_in", f"{replies} fib daddr type != local")),
        _chain("forward_syn", [f"{_SYN} {inward} update @links {{ iifname }} goto request_in"]),
        _chain("forwarded_syn", [f"{_SYN} {inward} goto request_out", f"{replies} goto reply_out"]),
        _chain("request_out", _count("requests_out")),
        _chain("reply_out", _reply_out("{ip} saddr . tcp sport")),
        _hook("forwarded", "forward", Priority.COUNT_LAST, _on_syn("forwarded_syn")),
    ]
    if tracked:
        always += [*too_big_declarations(edge=True), _errors(), _arrivals("")]
    optional = {
        Side.REQUESTS: {"forward": _hook("forward", "forward", Priority.COUNT_FIRST, _on_syn("forward_syn"))},
        Side.REPLIES: {
            "prerouting": _hook("prerouting", "prerouting", Priority.COUNT_ARRIVED, _on_syn("prerouting_syn"))
        },
    }
    return PathTable(_table(always), optional, counts_arrivals=tracked)


def for_gateway(prefix: str, probe_device: str, mask: int, marks: Iterable[int], group: int) -> PathTable:
    """Return a gateway's table. Probes and service checks, which cross `probe_device`, are not counted."""
    inward, outward = (tunnel_match(side, f"{prefix}e*", group) for side in "io")
    probe = quoted(probe_device)
    from_probe, to_probe = (f"{side}ifname {probe} return" for side in "io")
    reply = f"{_SYN_ACK} ct direction reply ct mark & {mask} == {{ {', '.join(map(str, marks))} }}"
    bypass = f"{reply} oifname != {any_tunnel(prefix)} iifname != {probe} update @links {{ oifname }}"
    # The replies to a request that has lost its connection mark cannot be recognised, so the request is counted.
    unmarked = f"ct direction original ct mark & {mask} == 0 jump unmarked"
    # The NAT has already given the reply the pool's address. The forward hook sees requests with the service's.
    replies_out = _reply_out("ct reply {ip} saddr . ct reply proto-src", "meta l4proto tcp ct direction reply")
    request = clients.request_rule(prefix, group)
    always = [
        *clients.declarations(prefix, "tcp flags syn jump postrouting_syn", group, CLOSED_ENTRY_RULE),
        *closed_port_declarations(),
        *too_big_declarations(edge=False),
        _chain("reply_in", _count("replies_in")),
        _chain("prerouting_syn", [request, from_probe, f"{reply} goto reply_in"]),
        _chain("forward_syn", [to_probe, f"{_SYN} {inward} goto request_in"]),
        _chain(
            "postrouting_syn", [f"{_SYN} {inward} goto request_out", f"{_SYN_ACK} {outward} goto reply_out", bypass]
        ),
        _chain("unmarked", _count("unmarked", verdict="return")),
        _chain("probed", _count("probed")),
        _chain("request_out", [unmarked, f"oifname {probe} goto probed", *_count("requests_out")]),
        _chain("reply_out", [from_probe, *replies_out]),
        _errors(),
        _arrivals(inward),
    ]
    arriving = _on_syn("prerouting_syn"), f"meta l4proto udp {request}"
    optional = {
        Side.REQUESTS: {"forward": _hook("forward", "forward", Priority.COUNT_FIRST, _on_syn("forward_syn"))},
        Side.REPLIES: {
            "prerouting": _hook("prerouting", "prerouting", Priority.COUNT_TRACKED, *arriving),
            "local_replies": _hook("local_replies", "output", Priority.COUNT_TRACKED, f"{reply} goto reply_in"),
        },
    }
    return PathTable(_table(always), optional, counts_arrivals=True)


def _count(counter: str, match: str = "", verdict: str = "accept") -> list[str]:
    return [f"meta nfproto ipv{version} {match} counter name {counter}{version} {verdict}" for version in (4, 6)]


def _request_in() -> Iterator[str]:
    """Yield the rules that count clients' SYNs, and record which services that have replied are requested.

    SYNs are counted after routing, which has discarded expiring TTLs and addresses that nothing serves.
    """
    for v, ip in _FAMILIES:
        service = f"{ip} daddr . tcp dport"
        known = f"{service} @known{v} counter name known_in{v} update @asked{v} {{ {service} }}"
        yield f"meta nfproto ipv{v} counter name requests_in{v} {known} accept"


def _reply_out(service: str, match: str = "") -> Iterator[str]:
    """Yield the rules that count a SYN-ACK, and record the `service` that has sent it. `{ip}` is ip or ip6."""
    for v, ip in _FAMILIES:
        known = f"update @known{v} {{ {service.format(ip=ip)} }}"
        yield f"meta nfproto ipv{v} counter name replies_out{v} {match} {known} return"


def _errors() -> str:
    return _hook("output", "output", Priority.COUNT_TRACKED, *TOO_BIG_RULES)


def _arrivals(match: str) -> str:
    rules = _count("arrived", f"meta l4proto tcp {match}")
    return _chain("arrivals", [f"type nat hook prerouting priority {Dnat.COUNT};", *rules])


def _on_syn(target: str) -> str:
    return f"tcp flags syn goto {target}"


def _chain(name: str, rules: Iterable[str]) -> str:
    return "\n".join([f"chain {name} {{", *rules, "}"])


def _hook(name: str, hook: str, priority: int, *rules: str) -> str:
    return _chain(name, [f"type filter hook {hook} priority {priority};", *rules])


def _table(declarations: Iterable[str]) -> str:
    lines = [f"counter {name}{version} {{ }}" for name in COUNTED for version in (4, 6)]
    sets = [("links", "typeof iifname", 16, "15s")]
    for version in (4, 6):
        service = f"type ipv{version}_addr . inet_service"
        sets += [(f"known{version}", service, 4096, f"{KNOWN_S}s"), (f"asked{version}", service, 16, "15s")]
    lines += [f"set {n} {{ {key}; size {size}; flags dynamic,timeout; timeout {t}; }}" for n, key, size, t in sets]
    lines += [_chain("request_in", _request_in()), *declarations]
    return "\n".join([f"{program.removal(_QUALIFIED_TABLE)}table {_QUALIFIED_TABLE} {{", *lines, "}\n"])


class PathCounters:
    """Keeps the table in one network namespace. Methods raise DataplaneError."""

    def __init__(self, namespace: str | None) -> None:
        self._owned = OwnedTable(_QUALIFIED_TABLE, namespace)
        self._loaded: tuple[PathTable, object] | None = None
        self.attached: frozenset[Side] = frozenset()

    @property
    def is_installed(self) -> bool:
        """Whether the last `ensure` had a table."""
        return self._loaded is not None

    async def ensure(self, table: PathTable | None, sides: Collection[Side], epoch: object = None) -> None:
        """Install `table` with exactly these sides, or remove it.

        The counters and sets start afresh if the table or `epoch` has changed, or another program has touched it.
        """
        wanted = frozenset(sides if table else ())
        if table is None:
            await self._owned.remove()
        elif (table, epoch) != self._loaded or not await self._owned.is_applied():
            await self._owned.load(table.script(wanted))
        elif wanted != self.attached:
            await self._owned.change(table.detaching(self.attached - wanted) + table.attaching(wanted - self.attached))
        self._loaded, self.attached = table and (table, epoch), wanted


TABLE = NftTable.PATH


def answered_addresses(namespace: str | None = None) -> dict[str, float]:
    """Return how many seconds ago each address behind the tunnels last answered a forwarded SYN.

    Blocks, and raises KernelRefused if the table is missing.
    """
    ages: dict[str, float] = {}
    for (address, _), age_s in answered_ports(namespace).items():
        ages[address] = min(ages.get(address, KNOWN_S), age_s)
    return ages


def answered_ports(namespace: str | None = None) -> dict[tuple[str, int], float]:
    """Like `answered_addresses`, by (address, port)."""
    ages: dict[tuple[str, int], float] = {}
    with netlink.connect(namespace) as sock:
        for name, family in (("known4", socket.AF_INET), ("known6", socket.AF_INET6)):
            for key, left_s in clients.expiring_elements(sock, TABLE, name):
                ages[socket.inet_ntop(family, key[:-4]), int.from_bytes(key[-4:-2])] = KNOWN_S - left_s
    return ages


class Handshakes:
    """Reads the nft table that counts TCP handshakes, and lists the host's whole rule set.

    Methods raise DataplaneError. Only the async ones run the nft program.
    """

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace, self._socket = namespace, NetlinkSocket(NETLINK_NETFILTER, namespace)

    async def listing(self) -> str:
        """The host's whole rule set, in the form that `dataplane.nft.listing` parses."""
        return await program.list_ruleset(self._namespace)

    async def services(self, version: int) -> list[tuple[str, int]]:
        """Return (address, port) of services that got a SYN in the last 15 s and had replied in the hour before."""
        return sorted(tuple(element["concat"]) for element in await self._elements(f"asked{version}"))

    async def devices(self) -> list[str]:
        """Return the interfaces on which SYNs recently entered an edge, or SYN-ACKs bypassed a gateway's tunnels."""
        return sorted(await self._elements("links"))

    async def _elements(self, name: str) -> list[Any]:
        listing = await program.list_object("set", f"inet {TABLE}", name, namespace=self._namespace)
        return [element["elem"]["val"] for element in json.loads(listing)["nftables"][-1]["set"].get("elem", ())]

    def generation(self) -> bytes:
        """Return the nftables generation ID, which changes with every transaction."""
        return netlink.generation(self._socket)

    def counters(self) -> dict[str, int]:
        """Return the SYN and SYN-ACK packet counts by nft counter name; empty if the counter table is not installed."""
        return netlink.counters(self._socket, f"inet {TABLE}")

    def too_big(self) -> list[str]:
        """Return the addresses whose UDP datagrams were repeatedly dropped for their size."""
        found: list[str] = []
        with suppress_errno(errno.ENOENT):
            found = too_big_addresses(self._socket, TABLE)
        return found

    def has_legacy_filter(self, version: int) -> bool:
        """Whether iptables-legacy has a filter table, which nft can't list."""
        name = "ip_tables_names" if version == 4 else "ip6_tables_names"
        with suppress(OSError), in_namespace(self._namespace):
            return "filter" in Path("/proc/thread-self/net", name).read_text().split()
        return False

    def close(self) -> None:
        """Close the netlink socket, leaving the nft counter table installed."""
        self._socket.close()


CLOSED_LIFETIME_S = 10
_UNREACHABLE_ERRORS = {
    4: ("ip", "icmp type destination-unreachable icmp code 3"),
    6: ("ip6", "icmpv6 type destination-unreachable icmpv6 code 4"),
}
CLOSED_ENTRY_RULE = "ct state related goto closed_ports"
"""For the packets that leave by a tunnel."""

ClosedPorts = dict[str, dict[int, float]]
"""Seconds since the last error, by the backend's own address and port."""


def closed_port_declarations() -> Iterator[str]:
    """Yield the rules that record which backends answer clients' datagrams with ICMP port unreachable.

    Only masqueraded clients count. A backend cannot tell those from the gateway's checks, whereas it may have banned
    one that it sees. Nor does an error of the gateway's own firewall count, which has no input interface.
    """
    options, rules = f"size {MAX_PORTS}; flags dynamic,timeout; timeout {CLOSED_LIFETIME_S}s;", []
    for v, (ip, error) in _UNREACHABLE_ERRORS.items():
        yield f"set closed{v} {{ type ipv{v}_addr . inet_service; {options} }}"
        record = f"update @closed{v} {{ ct reply {ip} saddr . ct reply proto-src }}"
        rules.append(f"{error} iif != 0 ct protocol 17 ct direction reply ct status snat {record}")
    yield from ("chain closed_ports {", *rules, "}")


def closed_ports(namespace: str | None = None) -> ClosedPorts:
    """Blocks, and raises KernelRefused if the sets are missing."""
    found: ClosedPorts = {}
    with netlink.connect(namespace) as sock:
        for version in _UNREACHABLE_ERRORS:
            for key, left_s in expiring_elements(sock, NftTable.PATH, f"closed{version}"):
                found.setdefault(str(ip_address(key[:-4])), {})[int.from_bytes(key[-4:-2])] = CLOSED_LIFETIME_S - left_s
    return found


TOO_BIG_S = 600
_REPEATED = "limit rate over 1/minute burst 3 packets"
"""A sender that heeds the error causes only one."""
_TOO_BIG_ERRORS = (
    "icmp type destination-unreachable icmp code 4 goto too_big",
    "icmpv6 type packet-too-big goto too_big",
)
TOO_BIG_RULES: tuple[str, ...] = ("ct state related goto errors",)
"""For a chain on the output hook, after conntrack, which relates an error to the datagram's connection."""


def too_big_declarations(*, edge: bool) -> Iterator[str]:
    """Yield the sets, and the chains that `TOO_BIG_RULES` enter. An edge's NAT translates to the pool address.

    Their rules record the pool addresses whose UDP datagrams this host drops as too big. They match the host's own ICMP
    errors, so forwarded packets cost nothing.
    """
    rules = []
    for v, ip in ((4, "ip"), (6, "ip6")):
        for name in ("too_big_rate", "too_big"):
            yield f"set {name}{v} {{ typeof {ip} daddr; size 1024; flags dynamic,timeout; timeout {TOO_BIG_S}s; }}"
        pool = f"ct reply {ip} saddr" if edge else f"ct original {ip} daddr"
        record = f"update @too_big_rate{v} {{ {pool} {_REPEATED} }} update @too_big{v} {{ {pool} }}"
        rules.append(f"meta nfproto ipv{v} ct protocol 17 {record}")
    yield from ("chain too_big {", *rules, "}")
    yield from ("chain errors {", *_TOO_BIG_ERRORS, "}")


def too_big_addresses(sock: NetlinkSocket, table: str) -> list[str]:
    """Return the recorded addresses, including those of foreign connections. Raises KernelRefused."""
    return [str(ip_address(key)) for v in (4, 6) for key, _ in expiring_elements(sock, table, f"too_big{v}")]
