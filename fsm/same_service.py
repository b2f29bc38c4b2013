"""Finds the public ports that lead to one service, and those through which clients get around another's lists."""

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

from fsm.access import has_allow_list, ranges_of, without
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.records.forwarding import PortMapping, to_each_target
lazy from fsm.pool.homes import find_lan

NOBODY = {4: "0.0.0.0/32", 6: "::/128"}
"""By IP version, the allow-list of a port that inherits no client. An empty one would admit all."""
_EVERYONE = {4: "0.0.0.0/0", 6: "::/0"}

PortId = tuple[str, int]
"""A pool's name, and the index of one of its port mappings."""


@dataclass(frozen=True)
class Surroundings:
    """What the site knows beyond the pools' manifests."""

    own: Collection[str] = ()
    """The edges' addresses."""
    addresses: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The known addresses of each target that is a name, and under "" those of the gateways."""
    places: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The `place_of` each pool. By default, a group's pools share one."""


def place_of(group: EdgeGatewaySpec, lan: str) -> frozenset[str]:
    """Return the gateways that reach a pool's hosts. One address is one host only for pools that share a gateway."""
    found = find_lan(group, lan) if lan else None
    return frozenset(found.gateways if found else (f"group {group.name}", *group.gateways))


@dataclass(frozen=True, eq=False)
class Port:
    pool: PoolSpec
    index: int

    @property
    def id(self) -> PortId:
        return self.pool.name, self.index

    @property
    def mapping(self) -> PortMapping:
        return self.pool.port_mappings[self.index]

    @property
    def name(self) -> str:
        return self.mapping.label + " over IPv6" * (self.mapping.version == 6 and not self.mapping.address)

    @cached_property
    def is_open_by_choice(self) -> bool:
        """Whether its user has admitted everyone, so that it takes no list from other ports."""
        if has_allow_list(self.mapping):
            return _EVERYONE[self.mapping.version] in self.mapping.sources
        return self.mapping.label in self.pool.open_ports

    @property
    def inherits(self) -> bool:
        """Whether its allow-list is a copy of the other ports'."""
        return self.mapping.label in self.pool.inheriting_ports

    @property
    def has_own_list(self) -> bool:
        return has_allow_list(self.mapping) and not (self.inherits or self.is_open_by_choice)

    @property
    def inherits_nobody(self) -> bool:
        return self.inherits and self.mapping.sources == (NOBODY[self.mapping.version],)


class Pair(NamedTuple):
    """The lists of `source` should hold for `port` too."""

    source: Port
    port: Port

    @property
    def id(self) -> tuple[PortId, PortId]:
        return self.source.id, self.port.id


class _Span(NamedTuple):
    """The public ports of a mapping, or those of a target."""

    first: int
    last: int
    port: Port


def ports_of(pools: Iterable[PoolSpec]) -> list[Port]:
    return [Port(pool, index) for pool in pools if not pool.deleted for index in range(len(pool.port_mappings))]


def pairs(ports: Iterable[Port], known: Surroundings) -> list[Pair]:
    """Pair each port with the others that share a port of a target with it, or stand in for its public port."""
    public: dict[Hashable, list[_Span]] = {}
    targets: dict[Hashable, list[_Span]] = {}
    for port in ports:
        mapping = port.mapping
        public.setdefault((port.pool.gateway_ref, mapping.protocol), []).append(
            _Span(mapping.port, mapping.end_port, port)
        )
        for host, span in _targets(port):
            for alias in {host.rstrip("."), *known.addresses.get(host, ())}:
                targets.setdefault((mapping.protocol, alias), []).append(span)

    def place(port: Port) -> frozenset[str]:
        return known.places.get(port.pool.name) or frozenset([port.pool.gateway_ref])

    found = [x for spans in targets.values() for x in _overlapping(spans) if place(x.source) & place(x.port)]
    found += (x for spans in public.values() for x in _overlapping(spans) if _stands_in(x, known.own))
    return sorted({each.id: each for each in found}.values(), key=lambda each: each.id)


def _targets(port: Port) -> Iterator[tuple[str, _Span]]:
    """Yield the hosts to which a port leads, with their ports. Without a forward, that is the pool's address."""
    mapping = port.mapping
    forwards = list(filter(replace(mapping, address=mapping.to).overlaps, to_each_target(port.pool.forwards)))
    for each in forwards:
        first, last = max(mapping.port, each.port), min(mapping.end_port, each.end_port)
        yield each.to, _Span(each.translated(first), each.translated(last), port)
    if not forwards:
        yield mapping.to, _Span(mapping.port, mapping.end_port, port)


def _overlapping(spans: Iterable[_Span]) -> Iterator[Pair]:
    earlier: list[_Span] = []
    for span in sorted(spans, key=lambda each: each.first):
        earlier = [each for each in earlier if each.last >= span.first]
        for other in (each.port for each in earlier if each.port is not span.port):
            yield from (Pair(other, span.port), Pair(span.port, other))
        earlier.append(span)


def _stands_in(pair: Pair, own: Collection[str]) -> bool:
    """Whether the port takes precedence on an address of the edge, or is the same one in the other IP version."""
    source, mapping = pair.source.mapping, pair.port.mapping
    return mapping.version != source.version or (not source.address and mapping.address in own)


def origins(found: Collection[Pair]) -> list[Pair]:
    """Return the pairs whose source passes on an allow-list. A copy does so only once its original is gone."""
    copies = {each.port.id for each in found if each.source.has_own_list}

    def is_orphan(port: Port) -> bool:
        return port.inherits and has_allow_list(port.mapping) and not port.inherits_nobody and port.id not in copies

    return [each for each in found if each.source.has_own_list or is_orphan(each.source)]


def _misses_allow_list(pair: Pair, passed_on: Collection[tuple[PortId, str]]) -> bool:
    """Whether a port without a choice of its own admits clients that the source's allow-list lacks.

    The long lists' content is not at hand, so a port may have any that is `passed_on` to it, by digest.
    """
    source, mapping = pair.source.mapping, pair.port.mapping
    if pair.port.has_own_list or pair.port.is_open_by_choice or pair.port.inherits_nobody:
        return False
    if not has_allow_list(mapping) or any((pair.port.id, x.digest) not in passed_on for x in mapping.allow_lists):
        return True
    is_comparable = mapping.version == source.version and not source.allow_lists
    return is_comparable and bool(without(ranges_of(mapping.sources), ranges_of(source.sources)).total)


def _misses_deny_list(pair: Pair) -> bool:
    source, mapping = pair.source.mapping, pair.port.mapping
    is_independent = pair.port.has_own_list or pair.port.is_open_by_choice or pair.source.is_open_by_choice
    if is_independent or mapping.version != source.version:
        return False
    if not {x.digest for x in source.deny_lists if x.ranges} <= {x.digest for x in mapping.deny_lists}:
        return True
    return bool(without(ranges_of(source.deny), ranges_of(mapping.deny)).total)


def unsettled(pools: Iterable[PoolSpec], known: Surroundings) -> dict[Port, Port | None]:
    """Return the ports that are a way around a list, each with a port that has that list.

    None stands for a port that admits nobody, although no other port of its service has an allow-list.
    """
    ports = ports_of(pools)
    if not any(each.mapping.is_filtered for each in ports):
        return {}
    found = pairs(ports, known)
    allowing = origins(found)
    followers = {each.port for each in allowing}
    passed_on = {(each.port.id, ref.digest) for each in allowing for ref in each.source.mapping.allow_lists}
    around = [*filter(_misses_deny_list, found), *(x for x in allowing if _misses_allow_list(x, passed_on))]
    waiting = dict.fromkeys(each for each in ports if each.inherits_nobody and each not in followers)
    return {each.port: each.source for each in around} | waiting
