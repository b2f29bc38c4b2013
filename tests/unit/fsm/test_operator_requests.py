"""Operator requests: hold and release, deletion, in every state and in mid-move."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from fsm.fence import FenceState
from fsm.pool.events import Event, PoolEvent
from fsm.records import EdgePool
from fsm.types import PoolState
from tests.support.fsm.fencing import accept
from tests.support.fsm.world import ModelWorld, settled
from tests.unit.fsm.moving import advance, conditions, held, idle, pending, reach, stall_gateways, stranded

S, E = PoolState, PoolEvent


def moving(state: str) -> Callable[[], ModelWorld]:
    def make() -> ModelWorld:
        world = settled()
        world.edges["edge-1"].moves_in_one_step = False
        stall_gateways(world)
        if state == S.STANDBY_ADVERTISING:
            world.gateways["gw-b"].applies_commands = True
        world.power_cut("gw-a")
        reach(world, state)
        return world

    return make


def draining(switched: bool) -> Callable[[], ModelWorld]:
    def make() -> ModelWorld:
        world = settled()
        world.drain("gw-a")
        world.reconcile()
        if switched:
            world.run_agents("gw-b")
            world.reconcile()
        assert world.state == S.DRAINING and world.machine.switched is switched
        return world

    return make


WORLDS: dict[str, Callable[[], ModelWorld]] = {
    S.PENDING: pending,
    S.ACTIVE_HEALTHY: settled,
    S.FAILURE_DETECTED: moving(S.FAILURE_DETECTED),
    S.WITHDRAWN: moving(S.WITHDRAWN),
    S.PEER_UPDATED: moving(S.PEER_UPDATED),
    S.STANDBY_ADVERTISING: moving(S.STANDBY_ADVERTISING),
    S.STRANDED: stranded,
    "Draining, not switched": draining(False),
    "Draining, switched": draining(True),
    S.HELD: held,
    S.IDLE: idle,
}
every_world = pytest.mark.parametrize("name", WORLDS)


def resume_gateways(world: ModelWorld) -> ModelWorld:
    for gateway in world.gateways.values():
        gateway.applies_commands = True
    return world


@every_world
def test_scenario_builders_reach_the_pool_state_they_are_named_for(name: str) -> None:
    assert WORLDS[name]().state == name.split(",")[0]


# ---- deletion ----------------------------------------------------------------------------------------------------


@every_world
def test_pool_deletion_in_any_state_leaves_no_route_or_announcement(name: str) -> None:
    world = WORLDS[name]()
    world.delete()
    resume_gateways(world).run(2)
    assert world.forgotten and world.desired == {}
    assert all(edge.routed_to is None for edge in world.edges.values())
    world.run_agents()
    assert not any(gateway.announcing for gateway in world.gateways.values())
    assert world.history[-1].to_state == S.TERMINATING


def test_deletion_waits_for_edges_and_live_gateways() -> None:
    world = settled()
    world.edge_lost("edge-1")
    world.gateways["gw-a"].applies_commands = False
    world.delete()
    world.run(40)
    assert world.state == S.TERMINATING and not world.forgotten
    world.edge_back("edge-1")
    world.run(5)
    assert not world.forgotten, "gw-a lives and announces still"
    world.gateways["gw-a"].applies_commands = True
    world.run(1)
    assert world.forgotten


def test_deletion_does_not_wait_for_a_dead_gateway() -> None:
    world = settled()
    world.power_cut("gw-b")
    world.power_cut("gw-a")
    world.run(5)
    assert world.view().node_reports["gw-a"].announcing, "its last word"
    world.delete()
    world.run(2)
    assert world.forgotten


def test_recreated_pool_gets_a_higher_epoch() -> None:
    world = settled()
    world.delete()
    world.run(2)
    world.spec = replace(world.spec, deleted=False)
    world.record, world.forgotten = None, False
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.epoch > 1
    assert world.edges["edge-1"].routed_to == "gw-a" and not world.edges["edge-1"].refusals


# ---- hold --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [S.PENDING, S.ACTIVE_HEALTHY, S.STRANDED, S.IDLE])
def test_releasing_a_hold_returns_the_pool_to_its_previous_state(name: str) -> None:
    world = WORLDS[name]()
    before = world.machine
    world.reconcile()
    world.hold()
    world.reconcile()
    assert world.state == S.HELD and world.machine.held_from == name
    assert (world.machine.owner, world.machine.epoch, world.machine.announce) == (
        before.owner,
        before.epoch,
        before.announce,
    )
    world.release()
    step = world.reconcile()
    assert step.entries[0].to_state == name and world.machine.held_from is None


@pytest.mark.parametrize(
    "name",
    [
        S.FAILURE_DETECTED,
        S.WITHDRAWN,
        S.PEER_UPDATED,
        S.STANDBY_ADVERTISING,
        "Draining, not switched",
        "Draining, switched",
    ],
)
def test_hold_requested_during_a_pool_move_takes_effect_when_the_move_ends(name: str) -> None:
    world = WORLDS[name]()
    world.hold("hold by operator: inspection")
    world.reconcile()
    assert world.state != S.HELD and "HoldPending" in conditions(world)
    resume_gateways(world).run(4)
    assert world.state == S.HELD and world.machine.held_from == S.ACTIVE_HEALTHY and world.machine.owner == "gw-b"
    assert "HoldPending" not in conditions(world)
    (held,) = (entry for entry in world.history if entry.event == E.HOLD_REQUESTED)
    assert held.cause == "hold by operator: inspection"


def test_manifest_holds_and_releases_a_pool() -> None:
    world = settled()
    world.spec = replace(world.spec, hold=True)
    world.run()
    assert world.state == S.HELD and world.machine.cause == "held by its manifest"
    world.spec = replace(world.spec, hold=False)
    world.run()
    assert world.state == S.ACTIVE_HEALTHY


def test_operator_move_records_its_target_and_reason() -> None:
    world = settled(gateways=("gw-a", "gw-b", "gw-c"))
    world.reconcile(Event(E.MOVE_WANTED, "move by operator: try the third", target="gw-c"))
    world.run(1)
    assert world.machine.owner == "gw-c"
    assert world.machine.last_move["cause"] == "move by operator: try the third"
    assert (world.machine.last_move["from"], world.machine.last_move["to"]) == ("gw-a", "gw-c")


# ---- changed addresses -------------------------------------------------------------------------------------------


def test_pool_gets_a_higher_epoch_to_take_over_another_pools_prefix() -> None:
    """The other pool held the prefix at a higher epoch, which this pool's epoch must exceed."""
    world = settled()
    edge = world.edges["edge-1"]
    theirs = accept(edge.fence, "mail", EdgePool(("192.0.2.64/26",), "gw-b", 9), 1)
    assert isinstance(theirs, FenceState)
    edge.fence, world.counter = theirs, 9
    world.spec = replace(world.spec, addresses=("192.0.2.0/26", "192.0.2.64/26"))
    mark = len(world.history)
    world.run(1)
    assert [e.event for e in world.history[mark:]] == [E.ADDRESSES_CHANGED, E.PLAN_OUTDATED]
    assert world.machine.epoch == 10 and world.machine.owner == "gw-a" and world.state == S.ACTIVE_HEALTHY
    assert edge.fence.floor["192.0.2.64/26"] == 10 and edge.refusals == []


@pytest.mark.parametrize("name", [S.FAILURE_DETECTED, S.PEER_UPDATED, "Draining, switched"])
def test_address_change_during_a_move_is_applied_when_the_move_ends(name: str) -> None:
    world = WORLDS[name]()
    world.spec = replace(world.spec, addresses=("192.0.2.0/26", "192.0.2.64/26"))
    resume_gateways(world).run(4)
    assert world.state == S.ACTIVE_HEALTHY and E.ADDRESSES_CHANGED in {entry.event for entry in world.history}
    assert world.machine.addresses == world.spec.addresses and world.violations() == []
    assert world.edges["edge-1"].routed_to == "gw-b"


# ---- empty pools -------------------------------------------------------------------------------------------------


def test_idle_pool_is_routed_but_not_announced() -> None:
    world = idle()
    world.run(1)
    assert world.state == S.IDLE and world.edges["edge-1"].routed_to == "gw-a"
    assert not any(gateway.announcing for gateway in world.gateways.values())
    world.spec = replace(world.spec, empty=False)
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and world.gateways["gw-a"].announcing


def test_idle_pool_that_comes_into_use_during_a_failover_is_announced() -> None:
    world = idle()
    world.power_cut("gw-a")
    world.spec = replace(world.spec, empty=False)
    world.run(1)
    assert world.machine.owner == "gw-b"
    assert world.state == S.ACTIVE_HEALTHY and world.gateways["gw-b"].announcing


def test_scenario_helper_advances_a_pool_only_to_the_requested_state() -> None:
    world = settled()
    world.drain("gw-a")
    advance(world, S.DRAINING)
    assert world.state == S.DRAINING
