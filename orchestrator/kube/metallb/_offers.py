"""Edits an IPAddressPool's ranges for the addresses that vanished objects claim. No I/O."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass

from fsm.overlap import Span, intersects, span
from orchestrator.intent.addresses import prefixes_of
from orchestrator.kube.metallb.address_ranges import merge, range_text, subtract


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
    except (ValueError, TypeError):
        return set()

    def is_offered(address: Span) -> bool:
        index = bisect_right(spans, address[:2], key=lambda each: each[:2])
        return index > 0 and intersects(spans[index - 1], address)

    return {each for each in addresses if is_offered(span(each))}


def _spans(ranges: Iterable[str]) -> list[Span]:
    return [span(prefix) for each in ranges for prefix in prefixes_of(each)]
