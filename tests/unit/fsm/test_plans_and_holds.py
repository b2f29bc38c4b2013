"""A hold revokes the plan, and is in force once the edges have acknowledged that."""

from dataclasses import replace

from fsm.types import PoolState
from tests.support.fsm.world import settled
from tests.unit.fsm.moving import conditions
from tests.unit.fsm.plans import THREE, assert_converged, chain, edge_plans

S = PoolState


def test_pool_without_plans_is_held_immediately() -> None:
    world = settled(gateways=("gw-a",), edges=("edge-1", "edge-2"))
    world.hold()
    world.reconcile()
    assert world.state == S.HELD and "HoldPending" not in conditions(world)


def test_pool_hold_stays_pending_until_every_edge_has_acknowledged_it() -> None:
    """This includes an edge that needs no plan: its previous command may have had one."""
    world = settled(edges=("edge-1", "edge-2"))
    world.spec = replace(world.spec, addresses=("192.0.2.0/26", "192.0.2.64/26"))
    world.reconcile()
    world.hold()
    world.reconcile()
    world.run_agents("edge-1")
    world.reconcile()
    assert world.state == S.HELD and "HoldPending" in conditions(world)
    world.run_agents("edge-2")
    world.reconcile()
    assert "HoldPending" not in conditions(world)


def test_pool_hold_stays_pending_while_an_edge_with_a_failover_plan_is_unreachable() -> None:
    world = settled()
    world.edge_lost("edge-1")
    world.hold()
    world.run(10)
    assert world.state == S.HELD and "HoldPending" in conditions(world)
    world.power_cut("gw-a")
    world.execute_plans()
    world.edge_back("edge-1")
    world.run(1)
    assert (world.state, world.machine.owner, world.machine.epoch) == (S.HELD, "gw-b", 2)
    assert "HoldPending" not in conditions(world)
    assert_converged(world)


def test_releasing_a_hold_restores_failover_plans_and_reuses_their_valid_epochs() -> None:
    world = settled(gateways=THREE)
    before = chain(world)
    world.hold()
    world.run(5)
    world.release()
    world.run()
    assert chain(world) == before and edge_plans(world) == world.machine.plan and world.counter == 3
    world.hold()
    world.run()
    world.power_cut("gw-b")
    world.release()
    world.run()
    assert chain(world) == [("gw-c", 4, 1)] and world.counter == 4, "and with new ones where it does not"
