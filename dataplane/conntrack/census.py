"""Counts the conntrack entries of each pool's clients, and deletes some to make room. Blocks, and raises OSError."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import lru_cache
from heapq import nlargest
from ipaddress import IPv4Address, IPv6Network, ip_address

from dataplane.conntrack import query, wire
from dataplane.conntrack.wire import CTA_STATUS, CTA_STATUS_MASK, Connection
from dataplane.host.sysctl import Sysctls
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.netlink.wire import attribute, attributes
from dataplane.nft.counters import element_of
from fsm.budgets import MAX_CLIENTS, OTHERS, OUTBOUND, SMALL, Entries, Holder
from fsm.records import clients as records_clients

_TIME_WAIT = 7
_TIMEOUTS = {
    0: "net.netfilter.nf_conntrack_udp_timeout",
    1: "net.netfilter.nf_conntrack_tcp_timeout_syn_sent",
    2: "net.netfilter.nf_conntrack_tcp_timeout_syn_recv",
}
"""By `Connection.state`. An entry's remaining time gives its age."""
_ABANDONED_S = 3
_NOT_ASSURED = attribute(CTA_STATUS, bytes(4)) + attribute(CTA_STATUS_MASK, wire.ASSURED.to_bytes(4))
_ESTABLISHED, _UNANSWERED, _CLOSED = range(3)
_CLIENT_BYTES = 8
"""A whole IPv4 address, or the /64 of an IPv6 address."""


def client_name(packed: bytes) -> str:
    """Return an IPv4 address, or the /64 of an IPv6 address. Empty bytes stand for `OUTBOUND`."""
    if len(packed) > 4:
        return str(IPv6Network((packed[:_CLIENT_BYTES].ljust(16, b"\0"), 64)))
    return str(IPv4Address(packed)) if packed else OUTBOUND


@dataclass
class Census:
    """The result of one pass over the table."""

    foreign: int = 0
    """The entries of no pool that the kernel would not discard."""
    holders: dict[Holder, Entries] = field(default_factory=dict)
    busiest: dict[str, dict[str, Entries]] = field(default_factory=dict)
    """By pool and client."""
    clients: dict[str, int] = field(default_factory=dict)
    """How many each pool has."""


class PoolFlows:
    """The flows of `pools`, which are pairs of name and prefixes. Those from the `exempt` addresses are foreign.

    An edge finds a client's pool by the translated destination, and a gateway by the original one.
    """

    def __init__(
        self,
        pools: Iterable[tuple[str, Sequence[str]]],
        exempt: Collection[str],
        *,
        on_edge: bool,
        namespace: str | None = None,
    ) -> None:
        self._on_edge = on_edge
        self._namespace = namespace
        self._exempt = {ip_address(each).packed for each in exempt}
        self._networks = defaultdict[tuple[int, int], dict[int, str]](dict)
        """Pools by the size of an address, its number of host bits, and the network's number."""
        for pool, prefixes in pools:
            for group, key in map(element_of, prefixes):
                host_bits = 8 * len(key) - group.length
                self._networks[len(key), host_bits][int.from_bytes(key) >> host_bits] = pool

    def count(self, *, delete_closed: bool = False) -> Census:
        """Count the entries. Closed ones are deleted as they are read, before a new connection can reuse them."""
        census = Census()
        counts = defaultdict[str, dict[bytes, list[int]]](dict)

        def closed() -> Iterator[Connection]:
            for pool, client, flow in self._flows(census):
                kind = _ESTABLISHED if flow.status & wire.ASSURED else _UNANSWERED
                kind = _CLOSED if flow.state in (_TIME_WAIT, wire.CLOSED) else kind
                counts[pool].setdefault(client, [0, 0, 0])[kind] += 1
                if kind == _CLOSED and delete_closed:
                    yield flow

        query.delete(closed(), self._namespace)
        large = ((sum(x), pool, client) for pool, own in counts.items() for client, x in own.items() if sum(x) >= SMALL)
        separate = {(pool, client) for _, pool, client in nlargest(MAX_CLIENTS, large)}
        for pool, own in counts.items():
            if outbound := own.pop(b"", None):
                census.holders[Holder(pool, OUTBOUND)] = Entries(*outbound)
            census.clients[pool] = len(own)
            busiest = nlargest(records_clients.MAX_CLIENTS, own.items(), key=lambda item: (sum(item[1]), item[0]))
            census.busiest[pool] = {client_name(client): Entries(*each) for client, each in busiest}
            for client in (client for name, client in separate if name == pool and client):
                census.holders[Holder(pool, client_name(client))] = Entries(*own.pop(client))
            census.holders[Holder(pool, OTHERS)] = Entries(*(sum(x[kind] for x in own.values()) for kind in range(3)))
        return census

    def evict(self, numbers: Mapping[Holder, int], holders: Collection[Holder]) -> None:
        """Delete that many established entries of each holder. A client not among `holders` is one of the `OTHERS`."""
        left = Counter(numbers)
        name = lru_cache(maxsize=1024)(client_name)

        def victims() -> Iterator[Connection]:
            for pool, client, flow in self._flows(Census()):
                holder = Holder(pool, name(client))
                holder = holder if holder in holders else Holder(pool, OTHERS)
                if left[holder] > 0 and flow.status & wire.ASSURED:
                    left[holder] -= 1
                    yield flow

        query.delete(victims(), self._namespace)

    def delete_unanswered(self, tcp: Collection[Holder], udp: Collection[Holder]) -> None:
        """Delete these holders' failed TCP attempts and single UDP exchanges, once they are `_ABANDONED_S` old."""
        values = Sysctls(self._namespace).read(_TIMEOUTS.values())
        lifetimes = {state: int(values[name]) for state, name in _TIMEOUTS.items() if name in values}
        name = lru_cache(maxsize=1024)(client_name)
        abandoned = (
            flow
            for pool, client, flow in self._flows(Census(), _NOT_ASSURED)
            if not flow.status & wire.ASSURED and flow.timeout_s < lifetimes.get(flow.state, 0) - _ABANDONED_S
            if (pool, name(client)) in (tcp if flow.protocol == wire.TCP else udp)
        )
        query.delete(abandoned, self._namespace)

    def _flows(self, census: Census, filters: bytes = b"") -> Iterator[tuple[str, bytes, Connection]]:
        """Yield (pool, client, flow), and count the foreign entries in `census`."""
        pool_of = lru_cache(maxsize=4096)(self._pool_of)
        with closing(NetlinkSocket(NETLINK_NETFILTER, self._namespace)) as sock:
            for body in sock.stream(wire.dumping(filters)):
                if (flow := wire.decode(body)) is None:
                    census.foreign += _is_assured(body)
                elif flow.source in self._exempt:
                    census.foreign += 1
                elif pool := pool_of(flow.answering if self._on_edge else flow.target):
                    yield pool, flow.source[:_CLIENT_BYTES], flow
                elif self._on_edge and (pool := pool_of(flow.source)):
                    yield pool, b"", flow
                elif flow.status & wire.ASSURED:
                    census.foreign += 1

    def _pool_of(self, address: bytes) -> str:
        number = int.from_bytes(address)
        for (size, host_bits), networks in self._networks.items():
            if size == len(address) and (pool := networks.get(number >> host_bits)):
                return pool
        return ""


def _is_assured(body: bytes) -> bool:
    """For an entry that `wire` does not decode: one of a tenant's zone, or of ICMP."""
    return bool(int.from_bytes(dict(attributes(body, 4)).get(CTA_STATUS, b"")) & wire.ASSURED)
