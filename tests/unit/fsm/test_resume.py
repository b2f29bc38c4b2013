"""A leader dies at each point of a move, and its successor completes the move from the stored record."""

from collections.abc import Callable
from itertools import count

import pytest

from fsm.types import PoolState
from tests.support.fsm.world import ModelWorld, settled
from tests.support.shares import first_in_check

S = PoolState
Action = Callable[[ModelWorld], None]


def power_cut() -> ModelWorld:
    world = settled(gateways=("gw-a", "gw-b", "gw-c"), edges=("edge-1", "edge-2"))
    for edge in world.edges.values():
        edge.moves_in_one_step = False
    world.power_cut("gw-a")
    return world


def drain() -> ModelWorld:
    world = settled(gateways=("gw-a", "gw-b", "gw-c"), edges=("edge-1", "edge-2"))
    world.drain("gw-a")
    return world


def round_of_actions(world: ModelWorld) -> list[Action]:
    """One round in single steps: the leader's reconcile pass, and then each agent."""
    agents: list[Action] = [lambda w, name=name: w.run_agents(name) for name in (*world.edges, *world.gateways)]  # type: ignore[misc]
    return [lambda w: _reconcile(w), *agents]


def _reconcile(world: ModelWorld) -> None:
    world.reconcile()


def run_until(make: Callable[[], ModelWorld], steps: int) -> tuple[ModelWorld, bool]:
    """The world after that many small steps, and whether its move had ended before."""
    world = make()
    done = False
    for number in range(steps):
        turn = round_of_actions(world)[number % len(round_of_actions(world))]
        turn(world)
        done = world.machine.owner == "gw-b" and world.state == S.ACTIVE_HEALTHY
    return world, done


def successor(world: ModelWorld) -> None:
    """Another leader reads the store: nothing of the first one's memory, clock or name is left."""
    before = world.machine
    world.change_leader("orchestrator-2")
    assert world.machine == before
    world.now_s += 50_000.0  # another host's clock
    for gateway in world.gateways.values():
        gateway.healthy_since_s += 50_000.0 - 10.0
        gateway.lost_s = gateway.lost_s and gateway.lost_s + 50_000.0
    world.tick(0)


@pytest.mark.parametrize("make", [power_cut, drain])
def test_new_leader_finishes_a_move_interrupted_at_any_step(make: Callable[[], ModelWorld]) -> None:
    interrupted: set[tuple[str, bool]] = set()
    for steps in count(1):
        world, done = run_until(make, steps)
        interrupted.add((world.state, world.machine.switched))
        successor(world)
        world.run(2)
        assert world.violations() == []
        assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-b", (steps, world.history)
        assert all(edge.routed_to == "gw-b" for edge in world.edges.values())
        assert world.machine.leader == "orchestrator-2"
        if done:
            break
    assert len(interrupted) >= 3, f"the sweep only cut in {interrupted}"


@pytest.mark.parametrize("make", first_in_check(1, [power_cut, drain]))
def test_new_leader_recovers_an_interrupted_move_whose_target_died(make: Callable[[], ModelWorld]) -> None:
    """The move's target dies together with the leader."""
    for steps in count(1):
        world, done = run_until(make, steps)
        world.power_cut("gw-b")
        successor(world)
        world.run(12)
        assert world.violations() == []
        assert world.state == S.ACTIVE_HEALTHY, (steps, world.history)
        assert world.machine.owner == ("gw-c" if make is power_cut or world.machine.owner != "gw-a" else "gw-a")
        assert {edge.routed_to for edge in world.edges.values()} == {world.machine.owner}
        if done:
            break


def test_deadlines_restart_on_the_new_leaders_clock() -> None:
    world = power_cut()
    world.reconcile()
    assert world.machine.deadline_s == world.now_s + 1.0
    successor(world)
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED and world.machine.deadline_s == world.now_s + 1.0


def test_restarted_leader_restarts_the_deadline_of_a_move() -> None:
    """The old deadline may have passed on the same clock, but meanwhile the edges had no leader to report to."""
    world = power_cut()
    world.reconcile()
    number, target = world.machine.epoch, world.machine.target
    world.change_leader(world.leader)
    world.now_s += 20.0
    for gateway in world.gateways.values():
        gateway.lost_s = gateway.lost_s and gateway.lost_s + 20.0
    world.tick(0)
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED and world.machine.deadline_s == world.now_s + 1.0
    assert (world.machine.epoch, world.machine.target, world.machine.retries) == (number, target, 0)


def test_uncommitted_failover_decision_is_repeated_with_the_same_epoch() -> None:
    """Neither the decision nor its epoch was written, so the old record yields the same ones."""
    world = power_cut()
    before, counter = world.machine, world.counter
    first = world.reconcile().record
    world.record, world.counter = before, counter
    assert world.reconcile().record == first
