"""Describes a pool's outbound sources for `bgplb status` and `bgplb fsm dump`, which must start quickly."""

from collections.abc import Iterator, Sequence

from fsm.text import name_list
from orchestrator.status.document import OutboundStatus


def outbound_lines(pool: str, entries: Sequence[OutboundStatus]) -> Iterator[str]:
    """Yield a line for each address from which the pool's sources leave."""
    by_address: dict[str, list[str]] = {}
    for each in entries:
        address = each["address"] if each["public_address"] is None else each["public_address"] or "the edge's address"
        by_address.setdefault(address, []).append(
            each["source"].removesuffix("/128" if ":" in each["source"] else "/32")
        )
    for address, sources in by_address.items():
        yield f"{pool}: outbound traffic of {name_list(sources)} leaves from {address}"
