"""Reads and checks the plans of a `World`."""

from fsm.pool.desired import EDGE
from fsm.pool.events import PoolEvent
from fsm.records import EdgePool, HistoryEntry, Plan
from tests.support.fsm.world import ModelWorld

THREE = ("gw-a", "gw-b", "gw-c")


def chain(world: ModelWorld) -> list[tuple[str, int, int]]:
    """The record's plans as (target, epoch, base epoch)."""
    return [(plan.target, plan.epoch, plan.base) for plan in world.machine.plan]


def edge_plans(world: ModelWorld, edge: str = "edge-1") -> tuple[Plan, ...]:
    """The plans sent to the edge."""
    command = world.desired[EDGE, edge]
    assert isinstance(command, EdgePool)
    return command.plan


def entries(world: ModelWorld, name: PoolEvent) -> list[HistoryEntry]:
    return [entry for entry in world.history if entry.event == name]


def assert_converged(world: ModelWorld) -> None:
    """Assert that the record matches the edge, and that no invariant was violated."""
    report = world.edges["edge-1"].report
    assert report is not None and report.executed_plan is None
    assert (report.epoch, report.owner) == (world.machine.epoch, world.machine.owner)
    assert world.edges["edge-1"].routed_to == world.machine.owner
    assert world.violations() == []
