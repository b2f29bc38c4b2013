"""Which failover plans the leader gives a pool, and under which epochs. test_plans.py runs whole failovers."""

from dataclasses import replace

import pytest

from fsm.health.gateway import GatewayView, Liveness
from fsm.placement import rank
from fsm.pool.actions import PoolDraft, arm_plans, supersede_epoch
from fsm.pool.evaluate import _plan_outdated
from fsm.pool.events import Event, PoolEvent
from fsm.pool.selection import is_automatic, plan_targets
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgeSpec, Plan, PoolRecord, PoolSpec
from fsm.records.cluster import LocalService, PoolServices
from fsm.types import Health, Heartbeat, PoolState

FIRST, SECOND, THIRD = rank("web", ("gw-b", "gw-c", "gw-d"))
RECORD = PoolRecord("web", PoolState.ACTIVE_HEALTHY, "gw-a", epoch=5, base_epoch=3)
SPEC = PoolSpec("web", "", ("192.0.2.0/26",), "group")
PER_EDGE = replace(SPEC, per_edge=True)
FRESH, SILENT = Liveness(Heartbeat.FRESH), Liveness()


def ready(name, **changes):
    return replace(GatewayView(name, Health.HEALTHY, ready=True, reachable=True, usable=True), **changes)


def view(*standbys, spec=SPEC, edges=(FRESH,), owner=None, **fields):
    gateways = {each.name: each for each in (owner or ready("gw-a"), *standbys)}
    return PoolView(0, spec, None, gateways, {f"edge-{n}": each for n, each in enumerate(edges, 1)}, **fields)


def armed(target, base=5):
    return replace(RECORD, plan=(Plan(target, 6, base),))


def test_failover_plans_target_the_two_best_standbys_and_never_the_owner():
    assert plan_targets(RECORD, view(ready(THIRD), ready(SECOND), ready(FIRST))) == (FIRST, SECOND)
    assert plan_targets(RECORD, view(ready(FIRST))) == (FIRST,)


@pytest.mark.parametrize(
    ("spec", "edges", "chosen"),
    [
        (SPEC, (), ()),
        (SPEC, (FRESH, FRESH), (FIRST,)),
        (PER_EDGE, (FRESH, FRESH), (FIRST,)),
        (replace(SPEC, locator="fd50::/48"), (FRESH, FRESH), ()),
    ],
)
def test_multi_edge_pool_gets_failover_plans_unless_it_serves_egress(spec, edges, chosen):
    assert plan_targets(RECORD, view(ready(FIRST), spec=spec, edges=edges)) == chosen


@pytest.mark.parametrize(("drained", "chosen"), [(False, ()), (True, (FIRST,))])
def test_manual_failover_pool_gets_failover_plans_only_once_its_owner_is_drained(drained, chosen):
    manual = view(ready(FIRST), spec=replace(SPEC, manual=True), owner=ready("gw-a", drained=drained))
    assert plan_targets(RECORD, manual) == chosen


def test_manual_failover_pool_moves_automatically_if_its_owner_or_spec_is_removed():
    assert is_automatic(replace(RECORD, owner="removed"), view(spec=replace(SPEC, manual=True)))
    assert is_automatic(RECORD, view(spec=None))


def test_late_heartbeat_demotes_a_standby_only_if_no_failover_plan_targets_it_yet():
    late = view(ready(FIRST, ready=False), ready(SECOND))
    assert plan_targets(armed(FIRST), late) == (FIRST, SECOND)
    assert plan_targets(RECORD, late) == (SECOND, FIRST)


def test_standby_of_unknown_health_keeps_its_failover_plan_but_gets_no_new_one():
    unknown = view(GatewayView(FIRST, Health.NONE, ready=False))
    assert (plan_targets(armed(FIRST), unknown), plan_targets(RECORD, unknown)) == ((FIRST,), ())


def test_a_dead_standby_does_not_stay_armed():
    assert plan_targets(armed(FIRST), view(GatewayView(FIRST, Health.DEAD, ready=False))) == ()


@pytest.mark.parametrize(("reachable", "cut_off"), [(FIRST, SECOND), (SECOND, FIRST)])
def test_failover_plans_prefer_a_degraded_standby_reachable_from_the_edge_that_lost_the_owner(reachable, cut_off):
    owner, *standbys = (
        ready(name, ready=False, unreachable_from=(edge,))
        for name, edge in (("gw-a", "edge-1"), (cut_off, "edge-1"), (reachable, "edge-2"))
    )
    seen = view(*standbys, owner=owner, spec=PER_EDGE, edges=(FRESH, FRESH))
    assert plan_targets(RECORD, seen) == (reachable, cut_off)


def test_a_pool_of_local_services_prefers_a_degraded_standby_with_an_endpoint():
    spec = replace(SPEC, services=PoolServices((LocalService("ns/web", "192.0.2.1", (SECOND,)),)))
    assert plan_targets(RECORD, view(ready(FIRST), ready(SECOND, ready=False), spec=spec)) == (SECOND, FIRST)


@pytest.mark.parametrize(
    ("record", "outdated"),
    [(RECORD, True), (armed(SECOND), True), (armed(FIRST, base=4), True), (armed(FIRST), False)],
    ids=["no plan", "another target", "another base epoch", "up to date"],
)
def test_failover_plans_are_replaced_when_their_targets_or_starting_epoch_are_outdated(record, outdated):
    expected = Event(PoolEvent.PLAN_OUTDATED, f"next: {FIRST}", targets=(FIRST,))
    assert _plan_outdated(record, view(ready(FIRST))) == (expected if outdated else None)


@pytest.mark.parametrize(
    ("conditions", "replaced"),
    [
        ({"control_plane_degraded": True}, False),
        ({"edges": (SILENT,)}, False),
        ({"edges": (FRESH, SILENT)}, True),
        ({"edges": (FRESH, SILENT), "spec": replace(SPEC, locator="fd50::/48")}, False),
        ({"edges": (SILENT, SILENT), "spec": PER_EDGE}, False),
        ({"edges": (FRESH, SILENT), "spec": PER_EDGE}, True),
    ],
)
def test_failover_plans_are_kept_while_the_leader_cannot_assess_standby_health(conditions, replaced):
    assert (_plan_outdated(armed(SECOND), view(ready(FIRST), **conditions)) is not None) == replaced


def after(action, record, targets=()):
    """Return the record and the epoch counter after an action, with 8 as the last allocated epoch."""
    draft = PoolDraft(record.state, record, Event(PoolEvent.PLAN_OUTDATED, "", targets=targets), None, 8)
    action(draft)
    return draft.record, draft.epoch_counter


def test_each_failover_plan_reserves_a_new_epoch_and_chains_to_the_previous_one():
    chain = (Plan(FIRST, 9, 5), Plan(SECOND, 10, 9))
    assert after(arm_plans, armed(THIRD), (FIRST, SECOND)) == (replace(RECORD, plan=chain), 10)


@pytest.mark.parametrize(("state", "base"), [(PoolState.ACTIVE_HEALTHY, 5), (PoolState.DRAINING, 3)])
def test_superseding_an_epoch_revokes_the_plans_and_allocates_a_higher_one(state, base):
    assert after(supersede_epoch, replace(armed(FIRST), state=state)) == (
        replace(RECORD, state=state, epoch=9, base_epoch=base),
        9,
    )


def test_superseding_the_epoch_of_a_pending_pool_changes_nothing():
    pending = PoolRecord("web", PoolState.PENDING)
    assert after(supersede_epoch, pending) == (pending, 8)


def test_independent_edges_get_reserve_plans_that_continue_the_chain():
    edges = tuple(EdgeSpec(f"edge-{n}", f"203.0.113.{n}", 1) for n in (1, 2))
    group = EdgeGatewaySpec("group", edges, (), 2, decided_by="edges")
    seen = replace(view(ready(FIRST), edges=(FRESH, FRESH)), group=group)
    draft = PoolDraft(RECORD.state, RECORD, _plan_outdated(RECORD, seen), None, 8)
    arm_plans(draft)
    assert draft.record.plan == (Plan(FIRST, 9, 5),)
    assert draft.record.reserve[:2] == (Plan("gw-a", 10, 9), Plan(FIRST, 11, 10))
    assert _plan_outdated(draft.record, seen) is None


def test_independent_edges_keep_their_reserve_plans_while_no_standby_is_ready():
    edges = tuple(EdgeSpec(f"edge-{n}", f"203.0.113.{n}", 1) for n in (1, 2))
    group = EdgeGatewaySpec("group", edges, (), 2, decided_by="edges")
    seen = replace(view(GatewayView(FIRST, Health.DEAD, ready=False), edges=(FRESH, FRESH)), group=group)
    draft = PoolDraft(RECORD.state, RECORD, _plan_outdated(RECORD, seen), None, 8)
    arm_plans(draft)
    assert draft.record.reserve and not draft.record.plan
    assert _plan_outdated(draft.record, seen) is None
