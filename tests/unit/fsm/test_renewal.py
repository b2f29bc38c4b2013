"""After an edge or the store loses its state, every new epoch is higher than all earlier ones."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from fsm.pool.core import handle
from fsm.pool.events import Event, PoolEvent
from fsm.records import PoolRecord
from fsm.types import PoolState
from tests.support.fsm.world import POOL, ModelWorld, settled
from tests.unit.fsm.moving import held, idle, pending, stranded

S = PoolState


def test_edge_that_lost_its_state_gets_an_epoch_above_all_reserved_ones() -> None:
    world = settled()
    reserved = max(world.armed)
    world.wipe_edge_state("edge-1")
    world.run_agents()
    assert world.edges["edge-1"].report is None, "what was written for the one before says nothing to it"
    world.run(1.0)
    assert world.state == S.ACTIVE_HEALTHY
    assert world.machine.epoch > reserved
    accepted = world.edges["edge-1"].fence.pools[POOL].command
    assert (accepted.epoch, accepted.owner) == (world.machine.epoch, world.machine.owner)
    assert [entry.event for entry in world.history].count("EdgeRenewed") == 1
    assert world.violations() == []


def test_unreported_plan_of_an_edge_that_lost_its_state_is_superseded() -> None:
    """The edge's kernel has switched at an epoch of which no record remains."""
    world = settled()
    edge, owner = world.edges["edge-1"], world.machine.owner or ""
    edge.reports_delayed = True
    world.power_cut(owner)
    world.execute_plans()
    number = edge.fence.highest_epoch
    assert edge.routed_to != owner
    world.power_on(owner)
    world.wipe_edge_state("edge-1")
    world.run(6.0)
    assert world.state == S.ACTIVE_HEALTHY
    assert edge.fence.highest_epoch > number
    assert edge.routed_to == world.machine.owner
    assert world.violations() == []


def test_failover_by_a_reserved_epoch_does_not_count_as_resyncing_a_wiped_edge() -> None:
    """The leader uses the epoch of a plan that the wiped edge never received."""
    world = settled()
    (plan,) = world.machine.plan
    world.wipe_edge_state("edge-1")
    known = world.machine.edges["edge-1"]
    moved = Event(PoolEvent.OWNER_UNFIT, "down", target=plan.target)
    by_plan = handle(world.machine, moved, world.instant(), world.counter).record
    assert (by_plan.epoch, by_plan.edges["edge-1"]) == (plan.epoch, known)
    without = handle(replace(world.machine, plan=()), moved, world.instant(), world.counter).record
    assert (without.epoch, without.edges["edge-1"]) == (world.counter + 1, replace(known, any_incarnation=True))


@pytest.mark.parametrize("make", [pending, held, idle, stranded], ids=lambda made: made.__name__)
def test_edge_state_loss_raises_the_epoch_and_keeps_a_stable_pool_state(make: Callable[[], ModelWorld]) -> None:
    world = make()
    before = world.machine
    world.wipe_edge_state("edge-1")
    world.run(0.5)
    assert world.machine.state == before.state
    assert (world.machine.epoch > before.epoch) == (before.epoch > 0)


def test_move_completes_after_the_edge_loses_its_state_mid_move() -> None:
    world = settled()
    owner = world.machine.owner or ""
    world.edges["edge-1"].stuck = True
    world.power_cut(owner)
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED
    world.edges["edge-1"].stuck = False
    world.wipe_edge_state("edge-1")
    world.run(10.0)
    assert world.state == S.ACTIVE_HEALTHY
    assert world.machine.owner != owner
    assert world.edges["edge-1"].routed_to == world.machine.owner
    assert world.violations() == []


def test_deletion_reaches_an_edge_that_lost_its_state() -> None:
    world = settled()
    world.delete()
    world.reconcile()
    world.wipe_edge_state("edge-1")
    world.run(1.0)
    assert world.forgotten
    assert world.edges["edge-1"].routed_to is None


def test_brief_edge_outage_changes_neither_epoch_nor_owner() -> None:
    world = settled()
    before = world.machine
    world.edge_lost("edge-1")
    world.run(5.0)
    world.edge_back("edge-1")
    world.run(5.0)
    assert (world.machine.epoch, world.machine.owner) == (before.epoch, before.owner)
    assert "EdgeRenewed" not in [entry.event for entry in world.history]


def test_edge_that_joins_late_is_given_the_current_owner() -> None:
    world = settled(edges=("edge-1", "edge-2"))
    world.wipe_edge_state("edge-2")
    world.run(1.0)
    assert world.edges["edge-2"].routed_to == world.machine.owner
    assert world.edges["edge-1"].routed_to == world.machine.owner
    assert world.violations() == []


# ---- the store -----------------------------------------------------------------------------------------------------


def restore_store(world: ModelWorld, record: PoolRecord | None, counter: int) -> None:
    """Restore a backup but keep the agents' reports. `accept` has raised the epoch counter."""
    world.record, world.counter = record, max(counter, world.edges["edge-1"].fence.reserved_epoch)
    world.desired, world.history = {}, []


def backup_then_move(world: ModelWorld) -> tuple[PoolRecord, int]:
    """The pool's record as it was before it moved to the other gateway and got plans again."""
    before, counter = world.machine, world.counter
    world.drain(before.owner or "")
    world.run(2.0)
    world.undrain(before.owner or "")
    world.run(2.0)
    assert world.machine.owner != before.owner
    return before, counter


def test_edge_ahead_of_a_restored_store_keeps_its_routes() -> None:
    world = settled()
    backup = backup_then_move(world)
    edge = world.edges["edge-1"]
    owner, epoch = edge.routed_to, edge.fence.highest_epoch
    restore_store(world, *backup)
    world.run(4.0)
    assert world.state == S.ACTIVE_HEALTHY
    assert (world.machine.owner, edge.routed_to) == (owner, owner), "no packet went another way"
    assert world.machine.epoch >= epoch
    assert world.machine.plan and world.machine.plan[0].epoch > epoch
    assert edge.refusals == [], "and from here on it obeys"


def test_edge_routing_to_a_removed_gateway_gets_a_superseding_command() -> None:
    """It carried out a plan while nobody led, and the manifest has lost the plan's target meanwhile."""
    world = settled(gateways=("gw-a", "gw-b", "gw-c"))
    owner, edge = world.machine.owner or "", world.edges["edge-1"]
    edge.reports_delayed = True
    world.power_cut(owner)
    world.execute_plans()
    gone = edge.routed_to
    assert gone not in (owner, None)
    world.power_on(owner)
    world.group = replace(world.group, gateways=tuple(name for name in world.group.gateways if name != gone))
    world.deliver_reports()
    world.run(10.0)
    assert world.machine.owner == edge.routed_to != gone
    assert world.state == S.ACTIVE_HEALTHY


def test_pool_keeps_its_owner_after_the_store_is_wiped() -> None:
    world = settled(gateways=("gw-a", "gw-b", "gw-c"))
    backup_then_move(world)
    edge = world.edges["edge-1"]
    owner, epoch = edge.routed_to, edge.fence.highest_epoch
    restore_store(world, None, 0)
    world.run(4.0)
    assert world.state == S.ACTIVE_HEALTHY
    assert (world.machine.owner, edge.routed_to) == (owner, owner)
    assert world.machine.epoch > epoch
    assert edge.refusals == []


def test_deletion_in_a_restored_store_supersedes_the_edges_epoch() -> None:
    world = settled()
    backup, counter = backup_then_move(world)
    restore_store(world, replace(backup, state=S.TERMINATING, plan=()), counter)
    world.delete()
    world.run(2.0)
    assert world.forgotten
    assert world.edges["edge-1"].routed_to is None


def test_edge_that_outlived_a_restore_accepts_changes_although_revisions_start_again() -> None:
    world = ModelWorld(("gw-a", "gw-b"), ("edge-1",))
    world.revision = 1000
    world.run(1)
    world.revision, world.desired_revision = 1, dict.fromkeys(world.desired_revision, 1)
    world.power_cut("gw-b")
    world.run(1)
    assert not world.machine.plan and world.edges["edge-1"].report.armed_plan is None
