"""Unreachable and multiple edges: whose observations count, which get commands, and the resulting conditions."""

from dataclasses import replace

import pytest

from fsm.records import GatewayObservation
from fsm.records.cluster import LocalService, PoolServices
from fsm.types import PoolState
from tests.support.fsm.world import ModelWorld, settled

S = PoolState


def conditions(world: ModelWorld) -> set[str]:
    return {condition.type for condition in world.machine.conditions}


# ---- unreachable edge --------------------------------------------------------------------------------------------


def test_unreachable_edge_causes_no_move() -> None:
    world = settled()
    world.edge_lost("edge-1")
    mark = len(world.history)
    world.run(5)
    assert world.states(mark) == [] and "EdgeUnreachable" in conditions(world)


def partial_path(world):
    return next(c.message for c in world.machine.conditions if c.type == "PartialPath")


def test_partial_path_causes_a_planned_move_without_failback():
    world = settled(edges=("edge-1", "edge-2"))
    world.link_cut("edge-2", "gw-a")
    mark = len(world.history)
    world.run(10)
    moved = [S.DRAINING, S.PEER_UPDATED, S.STANDBY_ADVERTISING, S.ACTIVE_HEALTHY]
    assert world.states(mark) == moved and world.machine.last_move["cause"] == "the path from edge-2 to the owner fails"
    assert {e.routed_to for e in world.edges.values()} == {"gw-b"} and "PartialPath" not in conditions(world)
    world.link_heal("edge-2", "gw-a")
    world.run(10)
    assert world.states(mark) == moved


def only_on_the_owner(world):
    services = PoolServices(local=(LocalService("shop/web", "192.0.2.1", ready=("gw-a",)),), mixed=True)
    world.spec = replace(world.spec, services=services)


@pytest.mark.parametrize(
    ("obstacle", "said"),
    [
        (lambda world: world.link_cut("edge-1", "gw-b"), "until a gateway is ready at every edge"),
        (lambda world: world.drain("gw-b"), "until a gateway is ready at every edge"),
        (lambda world: world.hold(), "it is held"),
        (lambda world: setattr(world, "spec", replace(world.spec, manual=True)), "its failover is Manual"),
        (only_on_the_owner, "Local Services"),
    ],
)
def test_partial_path_condition_says_why_the_pool_cannot_move(obstacle, said):
    world = settled(edges=("edge-1", "edge-2"))
    obstacle(world)
    world.run(1)
    world.link_cut("edge-2", "gw-a")
    mark = len(world.history)
    world.run(10)
    assert world.states(mark) == [] and said in partial_path(world)
    assert "edge-2" in partial_path(world) and "edge-1" not in partial_path(world)


def test_partial_paths_that_alternate_are_damped():
    world = settled(edges=("edge-1", "edge-2"))
    mark = len(world.history)
    for _ in range(20):
        owner = world.machine.owner
        world.link_cut("edge-2", owner)
        world.run(1)
        world.link_heal("edge-2", owner)
        world.run(3)
    assert 3 <= world.states(mark).count(S.DRAINING) <= 9


def test_edge_that_reaches_no_gateway_does_not_block_a_failover() -> None:
    """Its uplink is down but its agent runs: its observations are ignored, and it still gets commands."""
    world = settled(edges=("edge-1", "edge-2"))
    for gateway in world.gateways:
        world.link_cut("edge-2", gateway)
    world.run(2)
    assert world.state == S.ACTIVE_HEALTHY and "PartialPath" in conditions(world)
    assert "NoStandby" not in conditions(world), "edge-1 reaches it"
    world.power_cut("gw-a")
    world.run(5)
    assert world.state == S.ACTIVE_HEALTHY and {e.routed_to for e in world.edges.values()} == {"gw-b"}
    assert {"PartialPath", "AdvertisementPending"} <= conditions(world)


def test_pool_fails_over_to_a_standby_that_only_one_edge_reaches() -> None:
    world = settled(edges=("edge-1", "edge-2"))
    world.link_cut("edge-2", "gw-b")
    world.run(2)
    assert "NoStandby" in conditions(world), "while the owner is reached by both, gw-b is no match for it"
    world.power_cut("gw-a")
    world.run(5)
    assert world.machine.owner == "gw-b" and world.edges["edge-1"].routed_to == "gw-b"


def test_edge_without_probe_results_yet_blocks_a_failover() -> None:
    """Its agent has restarted and may still reach the owner, so the other edge's report is not enough."""
    world = settled(edges=("edge-1", "edge-2"))
    world.link_cut("edge-2", "gw-a")
    world.tick(2)
    world.edges["edge-1"].witnesses = {name: GatewayObservation() for name in world.gateways}
    world.reconcile()
    assert world.state == S.ACTIVE_HEALTHY
    world.edges["edge-1"].witnesses = {}
    world.reconcile()
    assert world.machine.target == "gw-b", "one without a tunnel has none"


def test_pool_is_stranded_when_no_edge_reaches_any_gateway() -> None:
    world = settled(edges=("edge-1", "edge-2"))
    for edge in world.edges:
        for gateway in world.gateways:
            world.link_cut(edge, gateway)
    world.run(2)
    assert world.state == S.STRANDED and {e.routed_to for e in world.edges.values()} == {"gw-a"}


def test_drain_is_make_before_break_on_every_edge() -> None:
    """No edge gets the target before it is prepared, and the old owner announces until all have switched."""
    world = settled(edges=("edge-1", "edge-2"))
    world.drain("gw-a")
    world.reconcile()
    assert world.state == S.DRAINING and {e.routed_to for e in world.edges.values()} == {"gw-a"}
    world.run_agents("gw-b")
    world.reconcile()
    world.run_agents("edge-1")
    world.reconcile()
    assert [e.routed_to for e in world.edges.values()] == ["gw-b", "gw-a"] and world.state == S.DRAINING
    assert world.gateways["gw-a"].announcing, "edge-2 still sends to it"
    world.run(1)
    assert world.state == S.ACTIVE_HEALTHY and {e.routed_to for e in world.edges.values()} == {"gw-b"}
    assert not world.gateways["gw-a"].announcing
