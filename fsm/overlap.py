"""Fast overlap lookups among thousands of IP prefixes."""

from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping, Set
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

Span = tuple[int, int, int]
"""(version, first address, last address)"""


class PrefixIndex[T]:
    """An index from IP prefixes to their holders, such as pools, that answers overlap queries.

    It relies on the fact that two prefixes are either disjoint or nested.
    """

    def __init__(self, holders: Mapping[str, Set[T]]) -> None:
        self._holders: dict[Span, set[T]] = {span(prefix): set(values) for prefix, values in holders.items()}
        self._sorted_spans = sorted(self._holders)
        self._sizes = {last - first + 1 for _, first, last in self._sorted_spans}

    def add(self, prefix: str, holder: T) -> None:
        """Index `holder` under `prefix` as well."""
        key = span(prefix)
        if key not in self._holders:
            insort(self._sorted_spans, key)
            self._sizes.add(key[2] - key[1] + 1)
        self._holders.setdefault(key, set()).add(holder)

    def discard(self, prefix: str, holder: T) -> None:
        """Remove `holder` from exactly this prefix, if it is indexed there."""
        if (holders := self._holders.get(key := span(prefix))) is not None:
            holders.discard(holder)
            if not holders:
                del self._holders[key], self._sorted_spans[bisect_left(self._sorted_spans, key)]

    def holders(self, prefix: str) -> set[T]:
        """Return all values that are indexed under `prefix`, its supernets or its subnets."""
        version, first, last = span(prefix)
        found: set[T] = set()
        start = bisect_left(self._sorted_spans, (version, first))
        end = bisect_left(self._sorted_spans, (version, last + 1))
        for nested in self._sorted_spans[start:end]:
            found |= self._holders[nested]
        for size in self._sizes:
            if size > last - first:
                outer_first = first & ~(size - 1)
                found.update(self._holders.get((version, outer_first, outer_first + size - 1), ()))
        return found


def aggregate(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Return the shortest list of prefixes that covers the same addresses, sorted, with IPv4 first."""
    ranges: list[list[int]] = []
    for version, first, last in sorted(map(span, prefixes)):
        if ranges and ranges[-1][0] == version and first <= ranges[-1][2] + 1:
            ranges[-1][2] = max(ranges[-1][2], last)
        else:
            ranges.append([version, first, last])
    aggregated = []
    for version, first, last in ranges:
        width, start = 32 if version == 4 else 128, first
        while start <= last:
            aligned = (start & -start).bit_length() - 1 if start else width
            bits = min(aligned, (last - start + 1).bit_length() - 1)
            aggregated.append(f"{IPv4Address(start) if version == 4 else IPv6Address(start)}/{width - bits}")
            start += 1 << bits
    return tuple(aggregated)


def intersects(one: Span, other: Span) -> bool:
    return one[0] == other[0] and one[1] <= other[2] and other[1] <= one[2]


@lru_cache(maxsize=65536)
def span(prefix: str) -> Span:
    """Convert a prefix or a single address to an integer range."""
    if "/" not in prefix:
        address = ip_address(prefix)
        return address.version, int(address), int(address)
    network = ip_network(prefix)
    return network.version, int(network.network_address), int(network.broadcast_address)
