"""`failover: Manual`: only operators move the pool, even when its owner is dead."""

from dataclasses import replace

from fsm.keys import MachineId, MachineKey
from fsm.pool.effects import Write
from fsm.pool.events import PoolEvent
from fsm.records import Request
from fsm.types import PoolState
from orchestrator.leader.requests import decide
from orchestrator.store.cache import StoreCache
from tests.support.fsm.world import ModelWorld, settled
from tests.support.leader.model import KEYS


def manual() -> ModelWorld:
    world = settled()
    world.spec = replace(world.spec, manual=True)
    world.run(1)
    return world


def request_move(world: ModelWorld, target: str) -> None:
    """`bgplb pool move`, decided as a leader decides it."""
    known = StoreCache(KEYS, 1.0)
    known.apply_committed([Write(MachineKey("pool", world.machine.name), world.machine)], 1)
    request = Request("r1", "move", world.machine.name, target=target, reason="test")
    decision = decide(request, known, {MachineId("pool", world.machine.name): world.view()})
    assert decision.accepted, decision.answer
    world.reconcile(decision.event)
    world.run(5)


def conditions(world: ModelWorld) -> dict[str, str]:
    return {each.type: each.message for each in world.machine.conditions}


def test_manual_pool_stays_on_a_dead_owner_until_it_returns() -> None:
    world = manual()
    assert world.machine.standby is None and not world.machine.plan, "nobody takes over by itself"
    assert conditions(world).keys() == {"ManualFailover"}
    world.power_cut("gw-a")
    world.run(20)
    assert (world.state, world.machine.owner) == (PoolState.STRANDED, "gw-a")
    assert world.edges["edge-1"].routed_to == "gw-a"
    assert "gives the pool to gw-b" in conditions(world)["OrderAwaited"]
    world.power_on("gw-a")
    world.run(10)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-a")
    assert PoolEvent.CANDIDATE_READY not in [entry.event for entry in world.history[1:]]


def test_move_request_moves_a_manual_pool_off_a_dead_owner() -> None:
    world = manual()
    world.power_cut("gw-a")
    world.run(5)
    request_move(world, "gw-b")
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-b")
    assert world.edges["edge-1"].routed_to == "gw-b"
    assert not world.violations()


def test_move_request_and_drain_move_a_manual_pool_off_a_live_owner() -> None:
    world = manual()
    request_move(world, "gw-b")
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-b")
    world.drain("gw-b")
    world.run(5)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-a")


def test_drain_moves_a_manual_pool_off_a_dead_owner() -> None:
    world = manual()
    world.power_cut("gw-a")
    world.run(5)
    world.drain("gw-a")
    world.run(5)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-b")


def test_manual_pool_stays_on_a_degraded_owner() -> None:
    world = manual()
    for trouble in (world.drop_large_packets, world.lossy, world.agent_kill):
        trouble("gw-a")
        world.run(30)
        assert world.machine.owner == "gw-a"


def test_switch_to_manual_failover_stays_pending_and_names_the_unreachable_edge() -> None:
    world = settled()
    world.edge_lost("edge-1")
    world.run(5)
    world.spec = replace(world.spec, manual=True)
    world.run(1)
    assert "edge-1, which may still fail the pool over" in conditions(world)["ManualPending"]
    world.edge_back("edge-1")
    world.run(5)
    assert conditions(world).keys() == {"ManualFailover"}


def test_move_request_moves_a_manual_pool_from_a_dead_owner_to_a_degraded_gateway() -> None:
    world = manual()
    world.drop_large_packets("gw-b")
    world.run(5)
    world.power_cut("gw-a")
    world.run(5)
    assert "gives the pool to gw-b" in conditions(world)["OrderAwaited"]
    request_move(world, "gw-b")
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-b")
    assert "'bgplb pool move' moves it once one is" in conditions(world)["Makeshift"]
    world.power_on("gw-a")
    world.run(20)
    assert world.machine.owner == "gw-b"


def test_drill_is_refused_for_a_manual_pool_with_a_reason() -> None:
    world = manual()
    known = StoreCache(KEYS, 1.0)
    known.apply_committed([Write(MachineKey("pool", world.machine.name), world.machine)], 1)
    answer = decide(Request("r1", "gateway-silence", "gw-a"), known, {})
    assert (answer.accepted, "has no automatic failover (failover: Manual)" in answer.answer) == (False, True)


def test_graceful_gateway_shutdown_moves_a_manual_pool() -> None:
    world = manual()
    world.gateways["gw-a"].leaving = True
    world.run(5)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, "gw-b")
