"""A pool's former owners: the gateways that finish their open connections after a planned move."""

from collections.abc import Iterable

from fsm.records import Condition, EdgePoolReport, PoolRecord
from fsm.records.finishing import Finishing
from fsm.types import FINISHING


def remaining_connections(former: Finishing, reports: Iterable[EdgePoolReport]) -> int | None:
    """Return how many connections the edges' `reports` on a pool count for `former`; None if none has counted yet."""
    counts = [
        each.connections
        for report in reports
        for each in report.remaining
        if (each.gateway, each.epoch) == (former.gateway, former.epoch)
    ]
    return sum(counts) if counts else None


def finishing_conditions(record: PoolRecord) -> list[Condition]:
    """Return the note that the pool has former owners. It has no count, so that the record stays as it is."""
    if not record.finishing:
        return []
    names = ", ".join(each.gateway for each in record.finishing)
    return [Condition(FINISHING, "PlannedMove", f"connections from before the move remain on {names}")]
