"""With no ready gateway, the best responding one serves temporarily, by the edge's plan or the leader's command."""

import pytest

from fsm.pool.events import PoolEvent
from tests.support.fsm.world import ModelWorld, settled
from tests.unit.fsm.moving import conditions
from tests.unit.fsm.plans import chain, entries

E = PoolEvent
THREE = ("gw-a", "gw-b", "gw-c")


@pytest.mark.parametrize("fault", ["agent_kill", "lossy", "drop_large_packets", "drain", "bird_kill"])
def test_reachable_unready_standby_is_planned_after_the_ready_ones(fault: str) -> None:
    """An unready standby is better than none: it serves the pool as soon as the owner dies."""
    world = settled(gateways=THREE)
    getattr(world, fault)("gw-b")
    world.run(5)
    assert [target for target, _, _ in chain(world)] == ["gw-c", "gw-b"]
    world.power_cut("gw-c")
    world.run(1)
    assert [target for target, _, _ in chain(world)] == ["gw-b"] and "NoStandby" in conditions(world)
    world.power_cut("gw-a")
    world.execute_plans()
    assert world.edges["edge-1"].routed_to == "gw-b"
    world.run(5)
    assert world.machine.owner == "gw-b" and world.violations() == []
    assert "Makeshift" in conditions(world)
    world.power_on("gw-a")
    world.run(8)
    assert world.machine.owner == "gw-a" and "Makeshift" not in conditions(world), "it moves on"


def test_new_pool_takes_a_degraded_gateway_after_a_bounded_wait_for_a_ready_one() -> None:
    world = ModelWorld()
    for name in world.gateways:
        world.lossy(name)
    world.run(9)
    assert world.state == "Pending"
    world.run(9)
    assert world.state == "ActiveHealthy" and {"Makeshift", "Impaired"} <= conditions(world)


def test_degraded_owner_that_becomes_ready_keeps_the_pool() -> None:
    world = settled()
    world.drain("gw-b")
    world.power_cut("gw-a")
    world.run(1)
    assert world.machine.owner == "gw-b" and "Makeshift" in conditions(world)
    world.undrain("gw-b")
    world.power_on("gw-a")
    world.run(8)
    assert world.machine.owner == "gw-b" and "Makeshift" not in conditions(world)


def test_edge_skips_a_plan_whose_target_has_died() -> None:
    world = settled(gateways=THREE)
    (first, _, _), (second, number, _) = chain(world)
    world.power_cut(first)
    world.power_cut("gw-a")
    world.execute_plans()
    assert world.edges["edge-1"].routed_to == second
    world.run(1)
    assert (world.machine.owner, world.machine.epoch) == (second, number)
    assert [entry.epoch for entry in entries(world, E.PLAN_EXECUTED)] == [number]
