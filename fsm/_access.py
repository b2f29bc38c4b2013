"""Finds the exposures through which clients get around another exposure's allow-list or deny list."""

from bisect import bisect_right
from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import reduce
from ipaddress import IPv4Address, IPv6Address

from fsm.overlap import span
from fsm.records import PoolSpec
from fsm.records._address_lists import ADDRESS_BITS, ListRef, Lists, Ranges
from fsm.records._forwards import to_each_target
from fsm.records.forwarding import PortMapping


@dataclass(frozen=True)
class Bypass:
    """`wider` admits clients that `restricted` drops, to the same target or on the same public port."""

    restricted: PortMapping
    wider: PortMapping
    text: str


@dataclass(frozen=True)
class _Ports:
    """The public ports of a mapping, or those of its target."""

    pool: str
    mapping: PortMapping
    first: int
    last: int


def ranges_of(prefixes: Iterable[str]) -> Ranges:
    return Ranges.merging(map(span, prefixes))


def union(*parts: Ranges) -> Ranges:
    return Ranges.merging((x, *each) for part in parts for x in ADDRESS_BITS for each in part.of_version(x))


def without(ranges: Ranges, removed: Ranges) -> Ranges:
    return Ranges({x: tuple(_cut(ranges.of_version(x), removed.bounds[x])) for x in ADDRESS_BITS})


def _cut(ranges: Iterable[tuple[int, int]], removed: tuple[int, ...]) -> Iterator[int]:
    """Yield the bounds of what remains. An address is outside `removed` if an even number of its bounds precede it."""
    for first, last in ranges:
        low = bisect_right(removed, first)
        high = bisect_right(removed, last)
        if low % 2 == 0:
            yield first
        yield from removed[low:high]
        if high % 2 == 0:
            yield last + 1


def count_outside(ranges: Ranges, other: Ranges, version: int) -> int:
    """Count the ranges of one IP version that have no address in `other`."""
    bounds = other.bounds[version]
    places = ((bisect_right(bounds, first), bisect_right(bounds, last)) for first, last in ranges.of_version(version))
    return sum(low == high and low % 2 == 0 for low, high in places)


def has_allow_list(mapping: PortMapping) -> bool:
    return bool(mapping.sources or mapping.allow_lists)


class Admitted:
    """The clients of each mapping. Ports with the same lists share a result, since a long list is slow to merge."""

    def __init__(self, lists: Lists) -> None:
        self.lists = lists
        self._known: dict[Hashable, Ranges] = {}

    def by(self, mapping: PortMapping) -> Ranges:
        key = mapping.version, mapping.sources, mapping.allow_lists, mapping.deny, mapping.deny_lists
        if key not in self._known:
            self._known[key] = _admitted(mapping, self.lists)
        return self._known[key]


def _admitted(mapping: PortMapping, lists: Lists) -> Ranges:
    """Return the clients that may connect. `lists` must have the mapping's."""
    version = mapping.version
    named = ((version, *each) for ref in mapping.allow_lists for each in lists[ref.digest].of_version(version))
    allowed = Ranges.merging([*map(span, mapping.sources), *named]) if has_allow_list(mapping) else _everyone(version)
    return reduce(without, [ranges_of(mapping.deny), *(lists[ref.digest] for ref in mapping.deny_lists)], allowed)


def _everyone(version: int) -> Ranges:
    return Ranges.merging([(version, 0, (1 << ADDRESS_BITS[version]) - 1)])


def bypasses(pools: Iterable[PoolSpec], own: Collection[str], lists: Lists) -> Iterator[Bypass]:
    """Yield each way around a list. `own` are the edges' addresses. Lists not in `lists` are compared by digest."""
    admitted = Admitted(lists)
    for one, other in related(pools, own):
        if opening := _opening(one.mapping, other.mapping, admitted):
            text = f"{other.mapping.label} of {other.pool} {opening}, unlike {one.mapping.label} of {one.pool}"
            yield Bypass(one.mapping, other.mapping, text)


def related(pools: Iterable[PoolSpec], own: Collection[str]) -> list[tuple[_Ports, _Ports]]:
    """Pair each filtered mapping with the others that share its target or stand in for its public port."""
    live = [pool for pool in pools if not pool.deleted]
    if not any(each.is_filtered for pool in live for each in pool.port_mappings):
        return []
    public: dict[Hashable, list[_Ports]] = {}
    targets: dict[Hashable, list[_Ports]] = {}
    for pool in live:
        for mapping in pool.port_mappings:
            kind = pool.gateway_ref, mapping.protocol
            public.setdefault(kind, []).append(_Ports(pool.name, mapping, mapping.port, mapping.end_port))
            for forward in filter(replace(mapping, address=mapping.to).overlaps, to_each_target(pool.forwards)):
                first = forward.translated(max(mapping.port, forward.port))
                last = forward.translated(min(mapping.end_port, forward.end_port))
                targets.setdefault((kind, forward.to), []).append(_Ports(pool.name, mapping, first, last))
    pairs = [pair for ports in targets.values() for pair in _overlapping(ports)]
    for ports in public.values():
        pairs += (pair for pair in _overlapping(ports) if _stands_in(pair[0].mapping, pair[1].mapping, own))
    unique = {
        (x.pool, x.mapping, y.pool, y.mapping): (x, y) for x, y in pairs if not _is_as_strict(x.mapping, y.mapping)
    }
    return list(unique.values())


def _overlapping(ranges: Iterable[_Ports]) -> Iterator[tuple[_Ports, _Ports]]:
    """Yield the pairs that have a port in common, and of which the first is filtered."""
    earlier: list[_Ports] = []
    for ports in sorted(ranges, key=lambda each: (each.first, each.pool)):
        earlier = [each for each in earlier if each.last >= ports.first]
        yield from ((each, ports) for each in earlier if each.mapping.is_filtered)
        yield from ((ports, each) for each in earlier if ports.mapping.is_filtered)
        earlier.append(ports)


def _stands_in(mapping: PortMapping, other: PortMapping, own: Collection[str]) -> bool:
    """Whether `other` takes precedence on an address of the edge, or may lead to the same host's other address."""
    return other.version != mapping.version or (not mapping.address and other.address in own)


def _is_as_strict(mapping: PortMapping, other: PortMapping) -> bool:
    """Whether `other` has all restrictions of `mapping`, whatever the long lists contain."""

    def is_within(
        prefixes: Iterable[str], refs: Iterable[ListRef], outer: Iterable[str], outer_refs: Iterable[ListRef]
    ) -> bool:
        named = {each.digest for each in refs if each.ranges} <= {each.digest for each in outer_refs}
        return named and not without(ranges_of(prefixes), ranges_of(outer)).total

    if other.version != mapping.version or (has_allow_list(mapping) and not has_allow_list(other)):
        return False
    if has_allow_list(mapping) and not is_within(
        other.sources, other.allow_lists, mapping.sources, mapping.allow_lists
    ):
        return False
    return is_within(mapping.deny, mapping.deny_lists, other.deny, other.deny_lists)


def _opening(mapping: PortMapping, other: PortMapping, admitted: Admitted) -> str:
    """Say whom `other` admits although `mapping` does not; "" if nobody."""
    lacks_allow_list = has_allow_list(mapping) and not has_allow_list(other)
    everyone = "is still open to everyone" + " who is not denied" * other.is_filtered
    if other.version != mapping.version:
        return f"{everyone} over IPv{other.version}" if lacks_allow_list else ""
    is_open = lacks_allow_list or not other.is_filtered
    if any(each.digest not in admitted.lists for each in (*mapping.lists, *other.lists)):
        return everyone if is_open else "has other lists, and may be open to further clients"
    further = without(admitted.by(other), admitted.by(mapping))
    if not further.total:
        return ""
    example = (IPv4Address if mapping.version == 4 else IPv6Address)(further.bounds[mapping.version][0])
    return everyone if is_open else f"is still open to clients such as {example}"
