"""A pool's record in each state."""

from dataclasses import replace

from fsm.pool.events import PoolEvent
from fsm.records import Plan, PoolRecord
from fsm.types import PoolState

S, E = PoolState, PoolEvent
BASE = PoolRecord(
    "web", S.ACTIVE_HEALTHY, owner="gw-a", epoch=5, base_epoch=3, leader="o-1", plan=(Plan("gw-b", 6, 5),)
)


def record_in(state: str) -> PoolRecord:
    """A valid record in that state."""
    if state == S.PENDING:
        return replace(BASE, state=state, owner=None, epoch=0, base_epoch=0, plan=())
    if state in (S.FAILURE_DETECTED, S.WITHDRAWN, S.DRAINING):
        return replace(BASE, state=state, target="gw-b", plan=())
    if state == S.HELD:
        return replace(BASE, state=state, held_from=S.ACTIVE_HEALTHY)
    return replace(BASE, state=state)
