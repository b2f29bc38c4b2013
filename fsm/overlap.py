"""Fast overlap lookups among thousands of IP prefixes."""

from bisect import bisect_left
from collections.abc import Mapping, Set
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Generic, TypeVar

T = TypeVar("T")

Span = tuple[int, int, int]
"""(version, first address, last address)"""


class PrefixIndex(Generic[T]):
    """An index from IP prefixes to their holders, such as pools, that answers overlap queries.

    It relies on the fact that two prefixes are either disjoint or nested.
    """

    def __init__(self, holders: Mapping[str, Set[T]]) -> None:
        self._holders: dict[Span, Set[T]] = {span(prefix): found for prefix, found in holders.items()}
        self._order = sorted(self._holders)

    def holders(self, prefix: str) -> set[T]:
        """Return all values that are indexed under `prefix`, its supernets or its subnets."""
        version, first, last = span(prefix)
        found: set[T] = set()
        at = bisect_left(self._order, (version, first, first))
        while at < len(self._order) and self._order[at][:1] == (version,) and self._order[at][1] <= last:
            found |= self._holders[self._order[at]]
            at += 1
        size = last - first + 1
        while size <= 1 << (32 if version == 4 else 128):
            outer_first = first & ~(size - 1)
            found |= self._holders.get((version, outer_first, outer_first + size - 1), set())
            size *= 2
        return found


def meet(one: Span, other: Span) -> bool:
    """Return whether two IP address ranges, as produced by `span`, overlap."""
    return one[0] == other[0] and one[1] <= other[2] and other[1] <= one[2]


@lru_cache(maxsize=65536)
def span(prefix: str) -> Span:
    """Convert a prefix or a single address to an integer range."""
    if "/" not in prefix:
        address = ip_address(prefix)
        return address.version, int(address), int(address)
    network = ip_network(prefix)
    return network.version, int(network.network_address), int(network.broadcast_address)
