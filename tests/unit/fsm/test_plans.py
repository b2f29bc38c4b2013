"""When plans are armed and revoked, and that an executed plan is adopted exactly once."""

from dataclasses import replace

import pytest

from fsm.fence import plan_chain
from fsm.invariants import check_epoch_owners
from fsm.keys import CounterKey
from fsm.pool.actions import MAX_RECORDED_PLANS
from fsm.pool.core import handle
from fsm.pool.desired import pool_desired
from fsm.pool.evaluate import next_event
from fsm.pool.events import Event, PoolEvent
from fsm.pool.selection import PLAN_CHAIN_LENGTH
from fsm.records import Plan
from fsm.types import PoolState
from tests.support.fsm.world import POOL, ModelWorld, settled
from tests.unit.fsm.moving import UNPLANNED, conditions
from tests.unit.fsm.plans import THREE, assert_converged, chain, edge_plans, entries

S, E = PoolState, PoolEvent
FOUR = (*THREE, "gw-d")


# ---- arming ------------------------------------------------------------------------------------------------------


def test_ready_standbys_are_armed_as_a_chain_of_reserved_epochs() -> None:
    world = settled(gateways=FOUR)
    assert chain(world) == [("gw-d", 2, 1), ("gw-b", 3, 2)] and len(world.machine.plan) == PLAN_CHAIN_LENGTH
    assert world.counter == 3, "reserved in the transaction that arms"
    assert edge_plans(world) == world.machine.plan
    report = world.edges["edge-1"].report
    assert report is not None and report.armed_plan == 2
    (entry,) = entries(world, E.PLAN_OUTDATED)
    assert (entry.from_state, entry.to_state, entry.epoch, entry.owner) == (S.ACTIVE_HEALTHY,) * 2 + (1, "gw-a")


def test_plan_is_armed_as_soon_as_a_standby_is_reachable() -> None:
    world = ModelWorld()
    world.power_cut("gw-b")
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and chain(world) == [] and world.counter == 1
    world.power_on("gw-b")
    world.run()
    assert not world.views()["gw-b"].ready and chain(world) == [("gw-b", 2, 1)]
    world.run(3)
    assert world.views()["gw-b"].ready and chain(world) == [("gw-b", 2, 1)], "as it was"


def test_plans_are_not_rearmed_while_nothing_changes() -> None:
    world = settled(gateways=THREE)
    before = world.machine
    world.run(60, step_s=1.0)
    assert world.machine == before and world.counter == 3


@pytest.mark.parametrize(
    ("lost", "left"),
    [
        ("gw-d", [("gw-b", 4, 1), ("gw-c", 5, 4)]),
        ("gw-b", [("gw-d", 4, 1), ("gw-c", 5, 4)]),
        ("gw-c", [("gw-d", 2, 1), ("gw-b", 3, 2)]),
    ],
    ids=["the first", "the second", "one that is in no plan"],
)
def test_lost_standby_is_replaced_in_plans_with_new_epochs(lost: str, left: list[tuple[str, int, int]]) -> None:
    world = settled(gateways=FOUR)
    world.power_cut(lost)
    world.run()
    assert chain(world) == left and edge_plans(world) == world.machine.plan
    assert world.machine.epoch == 1 and world.machine.owner == "gw-a"


def test_plans_survive_a_stale_heartbeat_and_are_reordered_after_an_expired_one() -> None:
    world = settled(gateways=FOUR)
    world.agent_kill("gw-d")
    world.run(1.5)
    assert not world.views()["gw-d"].ready and world.views()["gw-d"].usable
    assert chain(world) == [("gw-d", 2, 1), ("gw-b", 3, 2)], "the edge looks for itself before it moves"
    world.run(5)
    assert chain(world) == [("gw-b", 4, 1), ("gw-c", 5, 4)]


def test_losing_the_last_standby_revokes_the_plans() -> None:
    world = settled()
    world.power_cut("gw-b")
    world.run()
    report = world.edges["edge-1"].report
    assert chain(world) == [] and edge_plans(world) == () and report is not None and report.armed_plan is None
    world.power_on("gw-b")
    world.run()
    assert chain(world) == [("gw-b", 3, 1)], "a number that was revoked is not handed out again"


def test_multi_edge_pool_has_only_a_fallback_by_default() -> None:
    world = settled(edges=("edge-1", "edge-2"))
    world.run(5)
    assert chain(world) == [("gw-b", 2, 1)] and edge_plans(world) == ()
    assert world.desired["edge", "edge-2"].fallback == (Plan("gw-b", 2, 1), Plan("gw-a", 3, 2))


def test_fallback_has_no_way_back_without_a_standby_or_on_hold() -> None:
    world = settled(edges=("edge-1", "edge-2"))
    record, group = world.machine, world.group
    for changed in (replace(record, plan=()), replace(record, state=S.HELD)):
        assert pool_desired(changed, world.spec, group)["edge", "edge-2"].fallback == ()


def test_adding_a_second_edge_revokes_plans_before_it_reports() -> None:
    """Each edge would act on what it sees alone."""
    world = settled(gateways=THREE)
    two = settled(gateways=THREE, edges=("edge-1", "edge-2"))
    world.group = two.group
    world.edges["edge-2"] = two.edges["edge-2"]
    world.edge_lost("edge-2")
    world.tick(10)
    world.reconcile()
    assert edge_plans(world) == () and edge_plans(world, "edge-2") == ()
    world.edge_back("edge-2")
    world.run()
    assert edge_plans(world) == () and edge_plans(world, "edge-2") == ()


@pytest.mark.parametrize("trouble", ["edge lost", "control trouble"])
def test_plans_are_kept_while_gateway_health_is_unknown(trouble: str) -> None:
    world = settled(gateways=THREE)
    before = world.machine.plan
    world.agent_kill("gw-b")
    if trouble == "edge lost":
        world.edge_lost("edge-1")
    world.tick(10)
    view = replace(world.view(), control_plane_degraded=trouble == "control trouble")
    assert next_event(world.machine, view) is None
    assert world.machine.plan == before


def test_idle_pool_is_armed_and_fails_over_by_plan() -> None:
    world = settled()
    world.spec = replace(world.spec, empty=True)
    world.run()
    assert world.state == S.IDLE and edge_plans(world) == (Plan("gw-b", 2, 1),)
    world.power_cut("gw-a")
    world.execute_plans()
    world.run()
    assert world.machine.owner == "gw-b" and not world.machine.announce
    assert_converged(world)


def test_edge_can_execute_the_plan_of_a_stranded_pool() -> None:
    """The leader finds no responding gateway, but a moment later the edge's probes pass."""
    world = settled()
    world.power_cut("gw-b")
    world.power_cut("gw-a")
    world.reconcile()
    world.power_on("gw-b")
    assert world.state == S.STRANDED and edge_plans(world) == (Plan("gw-b", 2, 1),)
    world.execute_plans()
    world.run(1)
    assert world.edges["edge-1"].routed_to == "gw-b" and world.machine.owner == "gw-b"
    assert [entry.epoch for entry in entries(world, E.PLAN_EXECUTED)] == [2]
    assert world.violations() == []


@pytest.mark.parametrize(
    ("epoch", "expected"), [(1, [2, 3]), (2, [3]), (3, []), (9, [])], ids=["both", "the second", "none", "another base"]
)
def test_valid_plan_chain_starts_at_the_current_epoch(epoch: int, expected: list[int]) -> None:
    plans = (Plan("gw-b", 2, 1), Plan("gw-c", 3, 2))
    assert [plan.epoch for plan in plan_chain(plans, epoch)] == expected


def test_plan_chain_ends_at_a_gap_in_its_epochs() -> None:
    assert plan_chain((Plan("gw-b", 2, 1), Plan("gw-c", 5, 4)), 1) == (Plan("gw-b", 2, 1),)


# ---- the leader chooses what the plan says -----------------------------------------------------------------------


def test_leader_failover_uses_the_epoch_reserved_for_the_plan() -> None:
    world = settled(gateways=THREE)
    world.power_cut("gw-a")
    step = world.reconcile()
    assert (world.state, world.machine.epoch, world.machine.base_epoch) == (S.FAILURE_DETECTED, 2, 1)
    assert not any(effect.key == CounterKey() for effect in step.effects), "it was taken when arming"
    assert chain(world) == [("gw-c", 3, 2)], "the rest of the chain stands on it"
    world.run()
    assert world.counter == 3 and edge_plans(world) == world.machine.plan, "and is armed again without a new number"
    assert_converged(world)


@pytest.mark.parametrize("order", ["drain", "delete", "addresses"])
def test_operator_changes_get_an_epoch_above_all_plans(order: str) -> None:
    world = settled(gateways=THREE)
    if order == "drain":
        world.drain("gw-a")
    elif order == "delete":
        world.delete()
    else:
        world.spec = replace(world.spec, addresses=("192.0.2.0/26", "192.0.2.64/26"))
    world.reconcile()
    assert world.machine.epoch == 4 and all(plan.epoch > 4 for plan in edge_plans(world))


def test_deletion_supersedes_a_revoked_plan_that_the_edge_executed() -> None:
    """The edge executed the plan before the revocation arrived, so the deletion needs a higher epoch."""
    world = settled()
    world.power_cut("gw-b")
    world.reconcile()
    assert world.machine.plan == ()
    world.power_on("gw-b")
    world.edges["edge-1"].reports_delayed = True
    world.power_cut("gw-a")
    world.execute_plans()
    world.delete()
    world.reconcile()
    world.deliver_reports()
    world.run(5)
    assert world.forgotten and world.edges["edge-1"].routed_to is None and world.violations() == []


# ---- adoption ----------------------------------------------------------------------------------------------------


def test_executed_plan_is_adopted_with_its_own_epoch() -> None:
    world = settled(gateways=THREE)
    mark = len(world.history)
    world.power_cut("gw-a")
    world.execute_plans()
    world.run(2)
    first = world.history[mark]
    assert (first.event, first.to_state, first.epoch, first.target) == (E.PLAN_EXECUTED, S.FAILURE_DETECTED, 2, "gw-b")
    assert first.phases_ms == {"detect": 1.0}
    assert world.states(mark) == UNPLANNED
    assert (world.machine.owner, world.machine.epoch, world.counter) == ("gw-b", 2, 3), "no other number was taken"
    assert (world.machine.last_move["from"], world.machine.last_move["to"]) == ("gw-a", "gw-b")
    assert len(world.machine.moves_s) == 1, "it counts for the damping"
    assert_converged(world)


def test_executed_plan_is_adopted_once_despite_repeated_reports() -> None:
    world = settled()
    world.power_cut("gw-a")
    world.execute_plans()
    report = world.edges["edge-1"].report
    world.reconcile()
    world.run(1)
    world.edges["edge-1"].report = report
    world.run(5)
    assert len(entries(world, E.PLAN_EXECUTED)) == 1
    assert check_epoch_owners({POOL: world.history}) == []


@pytest.mark.parametrize("looked", [False, True], ids=["unheard", "confirmed"])
def test_edge_can_execute_the_second_plan_while_the_first_is_being_adopted(looked: bool) -> None:
    """The leader's command for the first plan is in flight. The edge is one epoch ahead, and rejects it."""
    world = settled(gateways=THREE)
    world.edges["edge-1"].reports_delayed = not looked
    world.power_cut("gw-a")
    if looked:
        world.execute_plans()
    world.reconcile()
    assert world.machine.epoch == 2 and world.state == (S.PEER_UPDATED if looked else S.FAILURE_DETECTED)
    world.execute_plans()
    world.power_cut("gw-b")
    world.execute_plans()
    world.deliver_reports()
    world.run(1)
    assert (world.machine.owner, world.machine.epoch, world.state) == ("gw-c", 3, S.ACTIVE_HEALTHY)
    assert_converged(world)


def test_plan_replaced_while_the_edge_executed_it_is_still_adopted() -> None:
    """Otherwise the edge would reject every command of the old epoch, and no higher one would be issued."""
    world = settled(gateways=THREE)
    world.drain("gw-b")
    world.reconcile()
    assert chain(world) == [("gw-c", 4, 1), ("gw-b", 5, 4)], "the edge has not heard of it"
    world.edges["edge-1"].reports_delayed = True
    world.power_cut("gw-a")
    world.execute_plans()
    world.power_on("gw-a")
    world.run(5)
    assert world.machine.owner == "gw-a", "well again before anybody but the edge saw it fall"
    world.deliver_reports()
    world.run(5)
    assert [(e.epoch, e.target) for e in entries(world, E.PLAN_EXECUTED)] == [(2, "gw-b")]
    assert world.machine.owner not in (None, "gw-b"), "drained: it moves on, gently"
    assert_converged(world)


@pytest.mark.parametrize(
    ("carried_out", "expected_epoch"),
    [
        ((Plan("gw-b", 8, 6),), 8),
        ((Plan("gw-b", 8, 6), Plan("gw-c", 9, 7)), 8),
        ((Plan("gw-b", 8, 6), Plan("gw-c", 9, 8)), 9),
        ((Plan("gw-b", 7, 6),), None),
        ((Plan("gw-b", 4, 3),), None),
        ((Plan("gw-b", 10, 6),), None),
    ],
    ids=["one", "the oldest first", "of a chain its end", "already recorded", "too old to know", "in force"],
)
def test_superseded_event_is_raised_only_for_unrecorded_executed_plans(
    carried_out: tuple[Plan, ...], expected_epoch: int | None
) -> None:
    world = settled()
    record = replace(world.machine, epoch=10, plan=(), plans_told=(5, 7))
    report = world.edges["edge-1"].report
    assert report is not None
    report = replace(report, epoch=10, carried_out=carried_out)
    event = next_event(record, replace(world.view(), edge_reports={"edge-1": report}))
    found = event.epoch if event is not None and event.name == E.PLAN_SUPERSEDED else None
    assert found == expected_epoch


def test_list_of_recorded_plan_epochs_drops_the_oldest() -> None:
    world = settled()
    record = replace(world.machine, epoch=20, plans_told=tuple(range(2, 2 + MAX_RECORDED_PLANS)))
    event = Event(E.PLAN_SUPERSEDED, "in vain", "gw-b", 15, evidence={"edge": "edge-1"})
    step = handle(record, event, world.instant(), world.counter)
    assert step.record.plans_told == (*range(3, 2 + MAX_RECORDED_PLANS), 15)


def test_executed_plan_is_ignored_when_a_higher_epoch_supersedes_it() -> None:
    """The leader is draining it already: what the edge did is an older command, and changes nothing."""
    world = settled()
    world.drain("gw-a")
    world.reconcile()
    assert world.machine.epoch == 3
    world.power_cut("gw-a")
    world.execute_plans()
    before = world.machine
    event = next_event(before, world.view())
    assert event is None or event.name != E.PLAN_EXECUTED
    step = handle(before, Event(E.PLAN_EXECUTED, "late", "gw-b", 2), world.instant(), world.counter)
    assert step.record is before and step.ignored == "superseded by a higher epoch"
    world.run(1)
    assert world.machine.owner == "gw-b" and world.machine.epoch > 3
    assert_converged(world)


def test_plan_executed_by_a_disconnected_edge_is_adopted_when_it_reconnects() -> None:
    world = settled(gateways=THREE)
    world.edge_lost("edge-1")
    world.power_cut("gw-a")
    world.execute_plans()
    world.run(10)
    assert world.machine.owner == "gw-a" and "EdgeUnreachable" in conditions(world)
    world.edge_back("edge-1")
    world.run(1)
    assert (world.machine.owner, world.machine.epoch) == ("gw-b", 2)
    assert_converged(world)


def test_adopted_plan_records_the_edges_evidence_and_the_outage_duration() -> None:
    world = settled()
    world.power_cut("gw-a")
    world.execute_plans()
    world.run()
    (entry,) = entries(world, E.PLAN_EXECUTED)
    saw = {"edge": "edge-1", "session": "down", "probe": "failing"}
    assert entry.evidence == world.machine.last_move["evidence"] == saw
    assert "outage_estimate_ms" not in world.machine.last_move, "nothing has answered since"
    world.run(1)
    assert world.machine.last_move["outage_estimate_ms"] == 250.0
    (entry,) = entries(world, E.OUTAGE_MEASURED)
    assert entry.phases_ms == {"outage_estimate": 250.0}
    assert_converged(world)


def test_leader_failover_records_the_outage_duration() -> None:
    """The slowest edge determines the duration. Pools with several edges have no plan."""
    world = settled(edges=("edge-1", "edge-2"))
    world.power_cut("gw-a")
    world.run(5)
    assert world.machine.last_move["event"] == E.OWNER_UNFIT
    assert world.machine.last_move["outage_estimate_ms"] == 250.0
    assert len(entries(world, E.OUTAGE_MEASURED)) == 1


def test_planned_move_records_no_outage_duration() -> None:
    world = settled()
    world.drain("gw-a")
    world.run(5)
    assert world.machine.owner == "gw-b" and "outage_estimate_ms" not in world.machine.last_move
