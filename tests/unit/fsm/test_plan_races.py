"""Every interleaving of a plan's execution with an operator request converges correctly."""

import pickle
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, reduce
from itertools import accumulate

import pytest

from fsm.pool.events import Event, PoolEvent
from fsm.types import PoolState
from tests.support.fsm.world import ModelWorld, settled
from tests.support.shares import first_in_check
from tests.unit.fsm.plan_history import unrecorded_plans

S, E = PoolState, PoolEvent
Action = Callable[[ModelWorld], object]
PREFIXES = ("192.0.2.0/26", "192.0.2.64/26")


def drain(world: ModelWorld) -> None:
    world.drain("gw-a")


def drain_target(world: ModelWorld) -> None:
    world.drain("gw-b")


def hold(world: ModelWorld) -> None:
    world.hold()


def delete(world: ModelWorld) -> None:
    world.delete()


def addresses(world: ModelWorld) -> None:
    world.spec = replace(world.spec, addresses=PREFIXES)


def become_empty(world: ModelWorld) -> None:
    world.spec = replace(world.spec, empty=True)
    reconcile(world)


def move_to_the_third(world: ModelWorld) -> None:
    if world.state == S.ACTIVE_HEALTHY and world.machine.owner != "gw-c":
        world.reconcile(Event(E.MOVE_WANTED, "move by operator", target="gw-c"))


def no_request(_: ModelWorld) -> None:
    pass


REQUESTS = (drain, drain_target, hold, delete, addresses, become_empty, move_to_the_third, no_request)


def reconcile(world: ModelWorld) -> None:
    if not world.forgotten:
        world.reconcile()


def power_cut(world: ModelWorld) -> None:
    """The owner dies, the edge executes its plan if it has one, and its report is delayed."""
    world.edges["edge-1"].reports_delayed = True
    world.power_cut("gw-a")
    world.execute_plans()


def brief_owner_outage(world: ModelWorld) -> None:
    """The owner recovers before the leader notices its failure."""
    power_cut(world)
    world.power_on("gw-a")


def double_power_cut(world: ModelWorld) -> None:
    """Also cut the power of the plan's target right afterwards."""
    power_cut(world)
    world.power_cut("gw-b")
    world.execute_plans()


def leader_dies(world: ModelWorld) -> None:
    """A new leader takes over from the stored state."""
    world.change_leader()


def deliver_reports(world: ModelWorld) -> None:
    world.deliver_reports()


FAULTS = (power_cut, brief_owner_outage, double_power_cut)


def actions_for(order: Action) -> list[Action]:
    """The request, followed by alternating steps of the leader and the agents."""
    return [order, reconcile, lambda w: w.run_agents("edge-1"), reconcile, lambda w: w.run_agents()]


def interleavings(order: Action, fault: Action) -> list[list[Action]]:
    """The fault at each point, its report at each point from there on, and a new leader at each point or never."""
    base = actions_for(order)
    found: list[list[Action]] = []
    for at in range(len(base) + 1):
        faulted = [*base[:at], fault, *base[at:]]
        for heard in range(at + 1, len(faulted) + 1):
            whole = [*faulted[:heard], deliver_reports, *faulted[heard:]]
            found.append(whole)
            found += [[*whole[:n], leader_dies, *whole[n:]] for n in range(at, len(whole) + 1, 2)]
    return found


def assert_converged(world: ModelWorld, order: Action) -> None:
    """Assert that S1 and S2 always held, every pool converged (L1), and the record matches the edge."""
    assert world.violations() == []
    edge = world.edges["edge-1"]
    if order is delete:
        assert world.forgotten and edge.routed_to is None
        return
    record, report = world.machine, edge.report
    resting = {S.HELD} if order is hold else {S.ACTIVE_HEALTHY}
    resting |= {S.IDLE} if order is become_empty else set()
    assert record.state in resting, record
    assert edge.routed_to == record.owner and report is not None and report.executed_plan is None
    assert (report.epoch, report.owner) == (record.epoch, record.owner)
    if order is addresses:
        assert record.addresses == PREFIXES
    dead = {name for name, gateway in world.gateways.items() if not gateway.powered}
    if order is not hold:
        assert record.owner not in dead
        assert record.owner not in world.drains or len(dead) == 2
    elif edge.executed:
        assert record.owner != "gw-a", "what the edge did before the hold arrived stays"
    if order is not hold and not dead:
        assert record.plan and report.armed_plan == record.plan[0].epoch
    adopted = [entry.epoch for entry in world.history if entry.event == E.PLAN_EXECUTED]
    assert len(adopted) == len(set(adopted)) and set(adopted) <= set(edge.executed)
    assert unrecorded_plans(world) == []


def ordered_merges(*lanes: Sequence[Action]) -> Iterator[list[Action]]:
    """Every interleaving of these sequences that preserves the order within each."""
    if not any(lanes):
        yield []
    for number, lane in enumerate(lanes):
        if lane:
            rest = [other if n != number else lane[1:] for n, other in enumerate(lanes)]
            yield from ([lane[0], *others] for others in ordered_merges(*rest))


START = pickle.dumps(settled(gateways=("gw-a", "gw-b", "gw-c")))


@lru_cache(maxsize=2048)
def after(world: bytes, turn: Action) -> bytes:
    """A pickled world after one more step.

    The result depends only on the world, and is cached because thousands of interleavings share the same states.
    """
    now: ModelWorld = pickle.loads(world)
    turn(now)
    assert now.violations() == [], (turn, now.history)
    return pickle.dumps(now)


@pytest.mark.parametrize("fault", first_in_check(1, FAULTS), ids=lambda f: f.__name__)
@pytest.mark.parametrize("order", first_in_check(3, REQUESTS), ids=lambda o: o.__name__)
def test_every_interleaving_of_a_request_and_a_plan_converges_safely(order: Action, fault: Action) -> None:
    ends = Counter(reduce(after, whole, START) for whole in interleavings(order, fault))
    executed = 0
    for end, ways in ends.items():
        world: ModelWorld = pickle.loads(end)
        if not world.forgotten:
            world.run(15, step_s=5.0)
        assert_converged(world, order)
        executed += ways if world.edges["edge-1"].executed else 0
    assert executed >= 10, "the sweep has to meet plans that were carried out"


@lru_cache(maxsize=2048)
def epoch(world: bytes) -> int:
    """The current epoch in a pickled world."""
    now: ModelWorld = pickle.loads(world)
    return now.machine.epoch


def cut(name: str) -> Action:
    return lambda world: world.power_cut(name)


def execute_plans(world: ModelWorld) -> None:
    world.execute_plans()


def delay_reports(world: ModelWorld) -> None:
    world.edges["edge-1"].reports_delayed = True


def run_edge(world: ModelWorld) -> None:
    world.run_agents("edge-1")


def reconcile_after_deadline(world: ModelWorld) -> None:
    """Run the leader after the current deadline has passed."""
    world.tick(1.1)
    reconcile(world)


LEADERS = {
    "target lost": [reconcile, run_edge, reconcile, run_edge],
    "deadline passed": [reconcile, reconcile_after_deadline, run_edge],
}


@pytest.mark.parametrize("leader", first_in_check(1, LEADERS.values()), ids=LEADERS)
def test_leader_and_edge_racing_to_the_second_plan_agree_on_its_epoch(leader: list[Action]) -> None:
    """The owner dies, and then the first target. Leader and edge must use the same epoch for the third gateway.

    All interleavings of the leader's steps, the edge's steps and the faults are tested.
    """
    ways, late_start = Counter[tuple[bytes, bool]](), after(START, delay_reports)
    for whole in ordered_merges([cut("gw-a"), cut("gw-b")], [execute_plans, execute_plans, deliver_reports], leader):
        passed = list(accumulate(whole, after, initial=late_start))
        ways[passed[-1], any(epoch(world) == 2 for world in passed)] += 1
    met = 0
    for (end, by_chain), number in ways.items():
        world: ModelWorld = pickle.loads(end)
        deliver_reports(world)
        world.run(3, step_s=3.0)
        assert_converged(world, no_request)
        assert world.machine.owner == "gw-c"
        # A leader that sees both gateways dead before its first move does not follow the chain.
        assert not by_chain or world.machine.epoch == 3, world.history
        met += number if by_chain and world.edges["edge-1"].executed == [2, 3] else 0
    assert ways.total() >= 500 and met >= 10, (ways.total(), met)
