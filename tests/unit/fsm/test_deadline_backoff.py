"""Repeatedly missed deadlines: the leader backs off when an edge cannot apply its commands."""

from itertools import pairwise

from fsm.pool.core import resume
from fsm.types import Instant, PoolState
from tests.support.fsm.world import ModelWorld, settled
from tests.unit.fsm.moving import THREE

S = PoolState


def stuck(world: ModelWorld) -> ModelWorld:
    """From here on the owner is dead, and the edge cannot apply commands."""
    world.edges["edge-1"].stuck = True
    world.power_cut("gw-a")
    return world


def test_stuck_move_to_the_only_candidate_keeps_its_epoch_and_backs_off() -> None:
    """An edge retries failed kernel changes by itself, so a new epoch would not help."""
    world = stuck(settled())
    mark = len(world.history)
    world.run(60)
    entries = world.history[mark:]
    assert {e.to_state for e in entries} == {S.FAILURE_DETECTED}
    assert {(e.target, e.epoch) for e in entries} == {("gw-b", world.machine.epoch)}
    assert [e.event for e in entries][1:] == ["DeadlinePassed"] * 5, "after 1, 2, 4, 8 and 16 s"
    world.edges["edge-1"].stuck = False
    world.run(4)
    assert (world.state, world.machine.owner, world.machine.retries) == (S.ACTIVE_HEALTHY, "gw-b", 0)
    assert world.violations() == []


def test_move_deadline_doubles_up_to_32_seconds() -> None:
    """Without the cap, an edge that is repaired after a day could wait another day."""
    world = stuck(settled())
    mark = len(world.history)
    world.run(130)
    passed_ms = [entry.at_ms for entry in world.history[mark:]]
    assert [(b - a) / 1000 for a, b in pairwise(passed_ms)] == [1, 2, 4, 8, 16, 32, 32, 32]


def test_stuck_move_alternates_between_candidates_with_backoff() -> None:
    world = stuck(settled(gateways=THREE))
    mark = len(world.history)
    world.run(60)
    entries = world.history[mark:]
    assert [e.target for e in entries] == ["gw-b", "gw-c"] * 3
    assert world.machine.epoch == entries[-1].epoch
    world.edges["edge-1"].stuck = False
    world.run(4)
    assert world.state == S.ACTIVE_HEALTHY
    assert world.violations() == []


def test_new_leader_keeps_the_retry_count_of_a_stuck_move() -> None:
    world = stuck(settled())
    world.run(8)
    assert world.machine.retries == 3
    taken = resume(world.machine, Instant(5.0, 0), "another", 2)
    assert (taken.retries, taken.deadline_s) == (3, 13.0)
