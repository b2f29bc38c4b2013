"""`failover: PerEdge`: edges execute plans independently, and the leader brings them back together."""

from dataclasses import replace

import pytest

from fsm.fence import execute_plans
from fsm.pool.events import PoolEvent
from fsm.pool.split import rejoining_edges
from fsm.records.forwarding import PortMapping
from fsm.types import PoolState
from tests.support.fsm.world import POOL, ModelWorld

TWO, THREE = ("gw-a", "gw-b"), ("gw-a", "gw-b", "gw-c")


def per_edge(gateways=TWO, **spec):
    world = ModelWorld(gateways, ("edge-1", "edge-2"))
    world.spec = replace(world.spec, per_edge=True, **spec)
    world.run(1)
    return world


def split():
    """edge-1 reaches only the owner gw-a, and edge-2 only gw-b."""
    world = per_edge()
    world.link_cut("edge-1", "gw-b")
    world.link_cut("edge-2", "gw-a")
    world.execute_plans()
    world.run(5)
    assert routes(world) == ["gw-a", "gw-b"]
    return world


def routes(world):
    assert world.violations() == []
    return [edge.routed_to for edge in world.edges.values()]


def conditions(world):
    return {condition.type: condition.message for condition in world.machine.conditions}


def test_leader_does_not_revert_the_first_edge_that_fails_over():
    world = per_edge()
    plan, mark = world.machine.plan[0], len(world.history)
    world.link_cut("edge-2", "gw-a")
    world.execute_plans("edge-2")
    world.edges["edge-2"].witnesses = world.edges["edge-1"].witnesses  # its health report is late
    world.reconcile()
    assert world.history[mark:] == []
    world.power_cut("gw-a")
    world.execute_plans("edge-1")
    world.run(1)
    assert world.history[mark].event == PoolEvent.PLAN_EXECUTED
    assert (world.state, world.machine.epoch, routes(world)) == (PoolState.ACTIVE_HEALTHY, plan.epoch, ["gw-b"] * 2)


def test_the_pool_does_not_return_to_a_dead_gateway_whose_failure_is_reported_late():
    world = per_edge()
    world.group = replace(world.group, preempt=True, preempt_delay_s=0)
    healthy = world.edges["edge-1"].witnesses
    for edge in world.edges:
        world.link_cut(edge, "gw-a")
    world.execute_plans()
    for _ in range(25):
        for edge in world.edges.values():
            edge.witnesses = healthy
        world.reconcile()
        world.run_agents()
        world.tick(0.05)
        assert routes(world) == ["gw-b"] * 2
    assert world.state == PoolState.ACTIVE_HEALTHY


def test_edge_split_without_a_common_gateway_is_reported_and_kept():
    world = split()
    mark = len(world.history)
    world.run(30)
    assert world.history[mark:] == [] and "PartialPath" not in conditions(world)
    assert conditions(world)["EdgesSplit"].startswith("edge-1 uses gw-a, edge-2 uses gw-b")


@pytest.mark.parametrize(("edge", "gateway"), [("edge-1", "gw-b"), ("edge-2", "gw-a")])
def test_edge_split_ends_by_a_planned_move_to_a_common_gateway(edge, gateway):
    world = split()
    mark = len(world.history)
    world.link_heal(edge, gateway)
    world.run(6)
    assert world.states(mark)[0] == PoolState.DRAINING and world.machine.owner == gateway
    assert routes(world) == [gateway] * 2 and "EdgesSplit" not in conditions(world)
    assert all(each.report.armed_plan for each in world.edges.values())


def test_per_edge_failover_leaves_each_edge_on_the_standby_that_it_can_reach():
    world = per_edge(THREE)
    first, second = (plan.target for plan in world.machine.plan)
    world.link_cut("edge-1", second)
    world.link_cut("edge-2", first)
    world.power_cut(world.machine.owner)
    world.execute_plans()
    for _ in range(20):
        world.run(0.5)
        assert routes(world) == [first, second]
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, first)


def test_edge_without_failover_plans_falls_back_to_the_unready_owner_when_its_gateway_dies():
    world = split()
    world.agent_kill("gw-a")
    world.run(2)
    world.link_heal("edge-2", "gw-a")
    world.run(5)
    assert routes(world) == ["gw-a", "gw-b"]
    world.power_cut("gw-b")
    world.run(0.5)
    assert routes(world) == ["gw-a", "gw-a"]


def test_held_pool_keeps_its_edges_split():
    world = split()
    world.hold()
    world.link_heal("edge-2", "gw-a")
    world.run(10)
    assert routes(world) == ["gw-a", "gw-b"] and "EdgesSplit" in conditions(world)


def test_edge_that_failed_over_alone_still_gets_new_port_mappings():
    world = split()
    mappings = (PortMapping("", "TCP", 80, 80, "192.0.2.1"),)
    world.spec = replace(world.spec, port_mappings=mappings)
    world.run(5)
    assert world.edges["edge-2"].fence.pools["web"].command.port_mappings == mappings
    assert routes(world) == ["gw-a", "gw-b"]


def test_flapping_link_causes_a_bounded_number_of_per_edge_failovers():
    world = per_edge()
    world.link_cut("edge-1", "gw-b")
    for _ in range(20):
        world.link_cut("edge-2", "gw-a")
        world.execute_plans()
        world.link_heal("edge-1", "gw-b")
        world.link_heal("edge-2", "gw-a")
        world.run(4)
    assert 3 <= len(world.edges["edge-2"].executed) <= 9


def test_plans_are_renewed_while_the_other_edge_is_dead():
    world = per_edge()
    world.edge_lost("edge-2")
    world.run(4)
    world.power_cut("gw-a")
    world.run(1)
    world.power_on("gw-a")
    world.run(5)
    assert [plan.target for plan in world.machine.plan] == ["gw-a"]


def test_split_ends_when_the_pool_comes_to_need_a_single_owner():
    world = split()
    world.spec = replace(world.spec, per_edge=False, manual=True)
    world.change_leader()
    world.run(1)
    assert routes(world) == ["gw-a", "gw-a"] and "PartialPath" in conditions(world)
    assert not any(edge.report.armed_plan for edge in world.edges.values())


@pytest.mark.parametrize("unsafe", [{"locator": "fd50::/48"}, {"session_addresses": ("10.10.0.200",)}])
def test_pool_that_needs_a_single_owner_gets_no_per_edge_plans(unsafe):
    assert per_edge(**unsafe).armed == {}


@pytest.mark.parametrize("steps", range(4))
def test_independent_edges_fail_over_at_every_step_of_a_planned_move(steps):
    world = ModelWorld(THREE, ("edge-1", "edge-2"))
    world.group = replace(world.group, decided_by="edges")
    world.run(1)
    world.drain("gw-a")
    for _ in range(steps + 1):
        world.reconcile()
        world.run_agents()
    lost = world.edges["edge-2"].routed_to
    world.power_cut(lost)
    world.execute_plans()
    chosen = world.edges["edge-2"].routed_to
    assert chosen != lost
    world.power_on(lost)
    world.run(2)
    assert (world.state, world.machine.owner) == (PoolState.ACTIVE_HEALTHY, chosen)


def diverged(*edges):
    """A default pool, whose `edges` lost the owner gw-a and executed their fallback while there was no leader."""
    world = ModelWorld(TWO, ("edge-1", "edge-2"))
    world.run(5)
    for name in edges:
        edge = world.edges[name]
        world.link_cut(name, "gw-a")
        edge.fence, _ = execute_plans(edge.fence, {POOL: world.machine.plan[0].epoch})
    world.run_agents()
    world.change_leader()
    return world


def test_leader_adopts_a_fallback_that_all_edges_executed():
    world = diverged("edge-1", "edge-2")
    epoch = world.machine.plan[0].epoch
    world.run(1)
    assert (world.state, world.machine.owner, world.machine.epoch) == (PoolState.ACTIVE_HEALTHY, "gw-b", epoch)


def test_leader_does_not_send_an_edge_back_to_an_owner_that_it_has_lost():
    world = diverged("edge-2")
    epoch = world.machine.epoch
    world.link_cut("edge-1", "gw-b")
    world.run(5)
    assert world.machine.epoch == epoch and "edge-2 uses gw-b" in conditions(world)["EdgesSplit"]


def test_fallback_names_a_standby_that_only_one_edge_reaches():
    world = ModelWorld(TWO, ("edge-1", "edge-2"))
    world.run(5)
    world.power_cut("gw-b")
    world.run(5)
    assert not world.machine.plan
    world.link_cut("edge-1", "gw-b")
    world.power_on("gw-b")
    world.run(5)
    assert [plan.target for plan in world.desired["edge", "edge-2"].fallback] == ["gw-b", "gw-a"]


def test_edge_is_not_called_back_before_a_returning_one_can_report_the_same_failover():
    world = ModelWorld(TWO, ("edge-1", "edge-2"))
    world.run(5)
    view, plan = world.view(), world.machine.plan[0]
    ahead = replace(view.edge_reports["edge-2"], epoch=plan.epoch, owner=plan.target)

    def rejoining(back_for_s):
        edges = {**view.edges, "edge-1": replace(view.edges["edge-1"], fresh_since_s=view.now_s - back_for_s)}
        seen = replace(view, edges=edges, edge_reports={**view.edge_reports, "edge-2": ahead})
        return rejoining_edges(world.machine, seen, damped=False)

    assert (rejoining(0.5), rejoining(3.0)) == ((), ("edge-2",))
