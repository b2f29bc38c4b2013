"""Edits an IPAddressPool's ranges for the addresses that vanished objects claim. No I/O."""

from collections.abc import Iterable
from dataclasses import dataclass

from fsm.overlap import Span, span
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


def covers(ranges: Iterable[str], addresses: Iterable[str]) -> bool:
    """Whether an IPAddressPool's ranges, which anybody may have edited, contain all of the addresses."""
    try:
        return not subtract(map(span, addresses), _spans(ranges))
    except (ValueError, TypeError):
        return False


def _spans(ranges: Iterable[str]) -> list[Span]:
    return [span(prefix) for each in ranges for prefix in prefixes_of(each)]
