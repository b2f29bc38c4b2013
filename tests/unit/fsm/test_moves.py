"""Moves with responsive agents, beyond what `tests/sim/scripts` covers: variants, records, boundaries."""

from dataclasses import replace

import pytest

from fsm.pool.evaluate import next_event
from fsm.pool.events import Event, PoolEvent
from tests.support.fsm.world import settled
from tests.unit.fsm.moving import THREE, UNPLANNED, S, advance, conditions, reach, stall_gateways

PLANNED = [S.DRAINING, S.PEER_UPDATED, S.STANDBY_ADVERTISING, S.ACTIVE_HEALTHY]


def test_one_edge_report_advances_a_failover_through_several_states() -> None:
    world = settled()
    mark = len(world.history)
    world.power_cut("gw-a")
    world.reconcile()
    world.run_agents()
    assert len(world.reconcile().entries) >= 3
    assert world.states(mark) == UNPLANNED
    assert world.machine.previous == "gw-a"
    assert world.history[mark].evidence == {"session": "down", "probe": "failing", "heartbeat": "fresh"}


@pytest.mark.parametrize("state", [S.FAILURE_DETECTED, S.WITHDRAWN])
def test_failover_completes_even_if_the_old_owner_returns_midway(state: str) -> None:
    world = settled()
    world.edges["edge-1"].moves_in_one_step = False
    world.power_cut("gw-a")
    advance(world, state)
    world.power_on("gw-a")
    world.run(5)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-b"


# ---- preempt -----------------------------------------------------------------------------------------------------


def test_preferred_gateway_takes_its_pool_back_only_after_the_preempt_delay() -> None:
    world = settled()
    world.group = replace(world.group, preempt=True, preempt_delay_s=30)
    world.power_cut("gw-a")
    world.run(5)
    assert world.machine.owner == "gw-b"
    world.power_on("gw-a")
    world.run(29)
    assert world.machine.owner == "gw-b"
    world.run(5)
    assert world.machine.owner == "gw-a" and world.machine.last_move["cause"] == "preempt"


# ---- planned moves -----------------------------------------------------------------------------------------------


def test_planned_move_reaches_edges_only_after_the_target_is_prepared() -> None:
    world = settled()
    stall_gateways(world)
    world.drain("gw-a")
    for _ in range(4):
        world.reconcile()
        world.run_agents()
    assert world.state == S.DRAINING and not world.machine.switched
    assert world.edges["edge-1"].routed_to == "gw-a"


def test_drained_gateway_keeps_its_pool_if_there_is_no_standby() -> None:
    world = settled()
    world.power_cut("gw-b")
    world.run(4)
    mark = len(world.history)
    world.drain("gw-a")
    world.run(4)
    assert world.states(mark) == [] and world.machine.owner == "gw-a"


@pytest.mark.parametrize("cut", ["power_cut", "path_cut"])
def test_pool_stays_on_its_owner_if_the_target_is_lost_before_the_switch(cut: str) -> None:
    world = settled()
    stall_gateways(world)
    world.drain("gw-a")
    world.reconcile()
    mark = len(world.history)
    getattr(world, cut)("gw-b")
    world.run()
    assert world.states(mark) == [S.ACTIVE_HEALTHY] and world.machine.owner == "gw-a"
    assert world.machine.epoch == 4, "the move's number burns; the owner stays under one of its own"
    assert world.edges["edge-1"].routed_to == "gw-a"


def test_planned_move_is_aborted_if_the_target_never_prepares() -> None:
    world = settled()
    world.gateways["gw-b"].applies_commands = False
    world.bird_kill("gw-a")  # a flap, not a request, so it is not retried at once
    mark = len(world.history)
    world.run(9.5)
    assert world.state == S.DRAINING
    world.bird_start("gw-a")
    world.run(1)
    assert world.states(mark) == [S.DRAINING, S.ACTIVE_HEALTHY] and world.machine.owner == "gw-a"


def test_owner_death_during_a_drain_becomes_a_failover() -> None:
    world = settled()
    stall_gateways(world)
    world.drain("gw-a")
    world.reconcile()
    world.power_cut("gw-a")
    world.gateways["gw-b"].applies_commands = True
    mark = len(world.history)
    world.run()
    assert world.states(mark) == UNPLANNED and world.machine.owner == "gw-b"


def test_pool_returns_to_its_old_owner_if_the_move_target_dies_after_the_route_switch() -> None:
    world = settled()
    world.reconcile(Event(PoolEvent.MOVE_WANTED, "move by operator", target="gw-b"))
    world.run_agents("gw-b")
    world.reconcile()
    assert world.machine.switched
    mark = len(world.history)
    world.power_cut("gw-b")
    world.run()
    assert world.states(mark) == UNPLANNED, "no detour through Stranded: gw-a is ready"
    assert world.machine.owner == "gw-a" and world.machine.epoch == 4


def test_gateway_shutdown_causes_a_planned_move() -> None:
    world = settled()
    world.gateways["gw-a"].leaving = True
    mark = len(world.history)
    world.run(1)
    assert world.states(mark) == PLANNED and world.machine.last_move["cause"] == "gateway shutting down"


def test_killing_the_owners_agent_causes_no_move() -> None:
    world = settled()
    mark = len(world.history)
    world.agent_kill("gw-a")
    world.run(20)
    assert world.states(mark) == [] and "Suspect" in conditions(world)


@pytest.mark.parametrize("trouble", [False, True])
def test_suspect_action_move_evicts_an_owner_with_a_dead_agent_unless_etcd_is_degraded(trouble: bool) -> None:
    world = settled()
    world.group = replace(world.group, suspect_action="move")
    world.agent_kill("gw-a")
    world.tick(4.9)
    assert next_event(world.machine, world.view()) is None
    world.tick(0.2)
    event = next_event(world.machine, replace(world.view(), control_plane_degraded=trouble))
    assert (event is None) == trouble, "never when it is the store that is in trouble"


# ---- second failures ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", [S.FAILURE_DETECTED, S.WITHDRAWN, S.PEER_UPDATED, S.STANDBY_ADVERTISING])
def test_failover_takes_the_next_candidate_when_its_target_dies(state: str) -> None:
    world = settled(gateways=THREE)
    world.edges["edge-1"].moves_in_one_step = False
    stall_gateways(world)
    world.power_cut("gw-a")
    if state == S.STANDBY_ADVERTISING:
        world.gateways["gw-b"].applies_commands = True
        world.gateways["gw-b"].bird = True
    reach(world, state)
    world.power_cut("gw-b")
    for gateway in world.gateways.values():
        gateway.applies_commands = True
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-c"
    half_way = state in (S.FAILURE_DETECTED, S.WITHDRAWN)
    assert world.edges["edge-1"].routed_to == "gw-c"
    assert world.machine.epoch == 3, "the second plan's number: it names this very gateway"
    was = "gw-a" if half_way else "gw-b"
    assert (world.machine.last_move["from"], world.machine.last_move["to"]) == (was, "gw-c")


@pytest.mark.parametrize("state", [S.FAILURE_DETECTED, S.WITHDRAWN, S.PEER_UPDATED])
def test_pool_is_stranded_when_its_last_target_dies_mid_move(state: str) -> None:
    """Stranded keeps the mapping that the edges have; it leaves at once when somebody answers, ready or not."""
    world = settled()
    world.edges["edge-1"].moves_in_one_step = False
    stall_gateways(world)
    world.power_cut("gw-a")
    reach(world, state)
    world.power_cut("gw-b")
    world.run(3)
    assert world.state == S.STRANDED and "NoStandby" in conditions(world)
    assert world.edges["edge-1"].routed_to == "gw-b" and world.machine.owner == "gw-b"
    world.power_on("gw-a")
    world.run()
    assert not world.views()["gw-a"].ready and world.edges["edge-1"].routed_to == "gw-a"
    world.run(2)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-a"


def test_leader_tries_the_next_target_when_the_edge_cannot_apply_a_move() -> None:
    world = settled(gateways=THREE)
    world.edges["edge-1"].stuck = True
    world.power_cut("gw-a")
    world.reconcile()
    assert world.machine.target == "gw-b"
    world.run_agents()
    world.tick(1.0)
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED and world.machine.target == "gw-c" and world.machine.epoch == 3
    assert "AgentError" in conditions(world)
    world.edges["edge-1"].stuck = False
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and world.machine.owner == "gw-c"


# ---- advertisement -----------------------------------------------------------------------------------------------


def test_target_that_neither_announces_nor_answers_probes_is_abandoned() -> None:
    world = settled(gateways=THREE)
    world.gateways["gw-b"].applies_commands = False
    world.power_cut("gw-a")
    world.run(1.5)
    assert world.state == S.STANDBY_ADVERTISING
    edge = world.edges["edge-1"]
    world.tick(3.0)
    edge.witnesses["gw-b"] = replace(edge.witnesses["gw-b"], session="unknown", probe="failing", missed=2)
    world.reconcile()
    assert world.state == S.FAILURE_DETECTED and world.machine.target == "gw-c"


def test_gateway_removed_from_its_group_gives_its_pool_away() -> None:
    world = settled()
    world.group = replace(world.group, gateways=("gw-b",))
    mark = len(world.history)
    world.run(1)
    assert world.states(mark) == PLANNED and world.machine.owner == "gw-b"
