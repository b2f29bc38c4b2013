"""Computes which of a pool's addresses MetalLB may allocate and how many are free, using range arithmetic.

An address in use stays in MetalLB's pool until its Service releases it, whatever the EIPPool says by then. Otherwise
MetalLB would revoke it immediately.
"""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_network
from itertools import islice
from math import log2

from fsm.overlap import Span, intersects, span
from fsm.records import PoolSpec
from orchestrator.kube.services.in_use import AddressesInUse, format_address
from orchestrator.manifests.addresses import prefixes_of

MAX_LISTED_ADDRESSES = 256
"""The most in-use addresses of an excluded range to list individually. With more, the whole range stays allocatable."""
MAX_EXTERNAL_ADDRESSES = 1024
"""The most addresses of `spec.externalIPs` to leave out of a pool. Each splits a range, and tenants can add any."""


def allocatable_ranges(pool: PoolSpec, used: AddressesInUse) -> tuple[str, ...]:
    """Return the prefixes and ranges for an EIPPool's main MetalLB IPAddressPool.

    Addresses that are excluded, reserved, being removed or in `spec.externalIPs` are left out, unless a Service would
    lose its address.
    """
    listed = (address for prefix in pool.addresses for address in used.withheld(span(prefix)))
    external = [*map(span, islice(listed, MAX_EXTERNAL_ADDRESSES))]
    if not (pool.excluded or pool.reservations or pool.leaving or external):
        return pool.addresses
    retained: list[Span] = []
    for each in map(span, (*pool.excluded, *pool.leaving)):
        held = used.held_numbers(each)
        retained += [each] if len(held) > MAX_LISTED_ADDRESSES else [(each[0], number, number) for number in held]
    reserved = set(reserved_addresses(pool, used))
    occupied = {each.address for each in pool.reservations} - reserved  # by other Services
    retained += map(span, occupied)
    retained = subtract(retained, [span(address) for address in reserved])
    return tuple(map(range_text, subtract((*_assignable(pool.addresses, _withheld(pool)), *retained), external)))


def reserved_addresses(pool: PoolSpec, used: AddressesInUse) -> tuple[str, ...]:
    """Return the pool's reserved addresses, except those in use by a Service that they are not reserved for."""
    return tuple(
        each.address for each in pool.reservations if used.holder(each.address) in ("", f"{each.namespace}/{each.name}")
    )


def reserved_prefixes(pool: PoolSpec, used: AddressesInUse) -> tuple[str, ...]:
    """Return `reserved_addresses` as /32 or /128 prefixes for a MetalLB IPAddressPool.

    One entry that MetalLB cannot parse makes it reject all pools.
    """
    return tuple(range_text(span(address)) for address in reserved_addresses(pool, used))


def free_count(pool: PoolSpec, used: AddressesInUse, version: int) -> int:
    """The number of free addresses of one IP version that MetalLB can assign automatically."""
    return capacity(pool, version) - sum(
        used.count(each) - (_count_buggy(used.numbers(each)) if pool.avoid_buggy_ips and version == 4 else 0)
        for each in _assignable(pool.addresses, _withheld(pool))
        if each[0] == version
    )


def free_text(pool: PoolSpec, used: AddressesInUse) -> str:
    """The free addresses of a pool with IPv6, such as `63+2^64` or `2^64`; empty for a pool without."""
    versions = sorted({span(prefix)[0] for prefix in pool.addresses})
    counts = (max(free_count(pool, used, version), 0) for version in versions if 6 in versions)
    return "+".join(str(count) if count < 1_000_000 else f"2^{round(log2(count))}" for count in counts)


def capacity(pool: PoolSpec, version: int) -> int:
    """The pool's capacity: automatically assignable addresses of one IP version, whether in use or not."""
    return _capacity(pool.addresses, _withheld(pool), version, pool.avoid_buggy_ips)


def is_assignable(pool: PoolSpec, address: str) -> bool:
    """Whether the address is in the pool and is not excluded, reserved or being removed."""
    return any(_within(span(address), each) for each in _assignable(pool.addresses, _withheld(pool)))


def _withheld(pool: PoolSpec) -> tuple[str, ...]:
    """Return the pool's addresses and prefixes that are never auto-assigned: excluded, reserved or being removed."""
    return (*pool.excluded, *pool.leaving, *(each.address for each in pool.reservations))


@lru_cache(maxsize=4096)
def _assignable(prefixes: tuple[str, ...], excluded: tuple[str, ...]) -> tuple[Span, ...]:
    return tuple(subtract(map(span, prefixes), map(span, excluded)))


@lru_cache(maxsize=4096)
def _capacity(prefixes: tuple[str, ...], excluded: tuple[str, ...], version: int, avoid_buggy: bool) -> int:
    spans = [each for each in _assignable(prefixes, excluded) if each[0] == version]
    count = sum(last - first + 1 for _, first, last in spans)
    if avoid_buggy and version == 4:
        count -= sum(_buggy_below(last + 1) - _buggy_below(first) for _, first, last in spans)
    return count


def _buggy_below(number: int) -> int:
    """The number of IPv4 addresses below `number` that end in .0 or .255."""
    return 2 * (number // 256) + (number % 256 > 0)


def _count_buggy(numbers: Iterable[int]) -> int:
    """Count the addresses ending in .0 or .255, which some firewalls drop and `avoidBuggyIPs` excludes."""
    return sum(number % 256 in (0, 255) for number in numbers)


def subtract(spans: Iterable[Span], excluded: Iterable[Span]) -> list[Span]:
    """The result is sorted."""
    result, removed = [], merge(excluded)
    for version, first, last in merge(spans):
        for other, begin, end in removed:
            if other == version and begin <= last and end >= first:
                if begin > first:
                    result.append((version, first, begin - 1))
                first = end + 1
        if first <= last:
            result.append((version, first, last))
    return result


def merge(spans: Iterable[Span]) -> list[Span]:
    """Sort ranges and merge those that overlap or are adjacent."""
    result: list[Span] = []
    for version, first, last in sorted(spans):
        if result and result[-1][0] == version and first <= result[-1][2] + 1:
            result[-1] = version, result[-1][1], max(last, result[-1][2])
        else:
            result.append((version, first, last))
    return result


def range_text(each: Span) -> str:
    """Format a range as a CIDR prefix if possible, otherwise as FIRST-LAST."""
    version, first, last = each
    size = last - first + 1
    if size & (size - 1) == 0 and first % size == 0:
        length = (32 if version == 4 else 128) + 1 - size.bit_length()
        return str(ip_network(f"{format_address(version, first)}/{length}"))
    return f"{format_address(version, first)}-{format_address(version, last)}"


def shrink(old: tuple[str, ...], new: tuple[str, ...], used: AddressesInUse | None) -> tuple[tuple[str, ...], ...]:
    """Return (effective prefixes, parts pending removal) for a pool whose prefixes change from `old` to `new`.

    An old prefix is kept whole while a Service uses an address in its removed part, or while `used` is unknown (None).
    """
    desired = [*map(span, new)]
    lost = {prefix: subtract([span(prefix)], desired) for prefix in old if prefix not in new}
    held = [prefix for prefix, parts in lost.items() if parts and (used is None or any(map(used.count, parts)))]
    held_spans = [*map(span, held)]
    retained = [prefix for prefix in new if not any(_within(span(prefix), each) for each in held_spans)]
    leaving = tuple(net for prefix in held for part in lost[prefix] for net in prefixes_of(range_text(part)))
    return (*retained, *held), leaving


def _within(inner: Span, outer: Span) -> bool:
    return inner[0] == outer[0] and outer[1] <= inner[1] and inner[2] <= outer[2]


@dataclass(frozen=True, slots=True)
class Offer:
    """A pool's claimed addresses."""

    withheld: frozenset[str] = frozenset()
    """MetalLB must not know these."""
    returning: frozenset[str] = frozenset()
    """Their owners request these. They come last, so that MetalLB gives any other to a new Service."""
    message: str = ""

    def apply(self, ranges: Iterable[str]) -> list[str]:
        claimed = merge(map(span, self.withheld | self.returning))
        others = (part for each in ranges for part in subtract(_spans([each]), claimed))
        return [range_text(each) for each in (*others, *merge(map(span, self.returning)))]


def offered(ranges: Iterable[str], addresses: Iterable[str]) -> set[str]:
    """Return those of the addresses that an IPAddressPool's ranges contain, which anybody may have edited."""
    try:
        spans = merge(_spans(ranges))
    except ValueError, TypeError:
        return set()

    def is_offered(address: Span) -> bool:
        index = bisect_right(spans, address[:2], key=lambda each: each[:2])
        return index > 0 and intersects(spans[index - 1], address)

    return {each for each in addresses if is_offered(span(each))}


def _spans(ranges: Iterable[str]) -> list[Span]:
    return [span(prefix) for each in ranges for prefix in prefixes_of(each)]


_MAX_IN_USE_TO_REORDER = 256
"""After any change of a pool, MetalLB updates all Services at 20 per second, and new Services wait for that."""


def listed_last(ranges: list[str], addresses: Iterable[str], used: AddressesInUse) -> list[str]:
    """Return `ranges` with the free ones of `addresses` at the end, so that MetalLB hands those out last."""
    free = [span(each) for each in addresses if not used.holder(each)]
    if not free or used.total > _MAX_IN_USE_TO_REORDER:
        return ranges
    spans = [span(prefix) for each in ranges for prefix in prefixes_of(each)]
    first = subtract(spans, free)
    last = subtract(spans, first)
    return [*map(range_text, (*first, *last))] if first and last else ranges
