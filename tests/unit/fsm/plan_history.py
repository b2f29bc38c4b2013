"""Checks that the history records every plan that an edge executed."""

from collections import Counter

from fsm.pool.events import PoolEvent
from tests.support.fsm.world import POOL, ModelWorld


def unrecorded_plans(world: ModelWorld) -> list[str]:
    """Plans that edges have executed but that the history does not record exactly once.

    A plan counts as recorded if an entry has its epoch, marks it as superseded, or records the next plan of its chain.
    """
    stood = {entry.epoch for entry in world.history}
    superseded = Counter(int(e.evidence["plan"]) for e in world.history if e.event == PoolEvent.PLAN_SUPERSEDED)
    found = [f"plan {number} is recorded {times} times" for number, times in superseded.items() if times > 1]
    found += [f"plan {number} is in force and superseded" for number in superseded if number in stood]
    carried_out = [
        plan
        for edge in world.edges.values()
        if (taken := edge.fence.pools.get(POOL)) is not None
        for plan in taken.carried_out
    ]
    gone_on_from = {plan.base for plan in carried_out}
    return found + [
        f"plan {plan.epoch} is not recorded"
        for plan in carried_out
        if plan.epoch not in stood and plan.epoch not in superseded and plan.epoch not in gone_on_from
    ]
