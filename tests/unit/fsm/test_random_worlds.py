"""Under random faults S1 and S2 hold, and once the faults stop, every pool converges (L1)."""

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from fsm.pool.desired import edge_pool
from fsm.pool.evaluate import next_event
from fsm.pool.events import Event, PoolEvent
from fsm.pool.selection import candidates
from fsm.pool.states import AT_REST
from fsm.pool.table import DEADLINES_MS
from fsm.pool.view import all_edges_fresh, may_diverge
from fsm.types import PoolState
from tests.support.fake_agents import SETTLE_S
from tests.support.fsm.world import ModelWorld
from tests.unit.fsm.plan_history import unrecorded_plans

S, E = PoolState, PoolEvent
GATEWAYS = ("gw-a", "gw-b", "gw-c")
gateways = st.sampled_from(GATEWAYS)
edges = st.sampled_from(("edge-1", "edge-2"))
OWNED = (S.ACTIVE_HEALTHY, S.FAILURE_DETECTED, S.WITHDRAWN, S.PEER_UPDATED, S.STANDBY_ADVERTISING, S.DRAINING)
LIVENESS_S = sum(limit or 0 for state, limit in DEADLINES_MS.items() if state != S.TERMINATING) / 1000 + SETTLE_S


class RandomWorld(RuleBasedStateMachine):
    """Interleaves faults, requests, and steps of the leader and the agents. Edges also act without the leader."""

    world: ModelWorld
    read: int
    newest: int

    @initialize(count=st.sampled_from((1, 2)), at_once=st.booleans(), per_edge=st.booleans())
    def begin(self, count: int, at_once: bool, per_edge: bool) -> None:
        self.world = ModelWorld(GATEWAYS, ("edge-1", "edge-2")[:count])
        self.world.spec = replace(self.world.spec, per_edge=per_edge)
        for edge in self.world.edges.values():
            edge.moves_in_one_step = at_once
        self.world.run(1)
        self.read, self.newest = 0, 0

    # ---- faults ----------------------------------------------------------------------------------------------------

    @rule(name=gateways)
    def power_cut(self, name: str) -> None:
        self.world.power_cut(name)

    @rule(name=gateways)
    def power_on(self, name: str) -> None:
        if not self.world.gateways[name].powered:
            self.world.power_on(name)

    @rule(name=gateways, dies=st.booleans())
    def bird(self, name: str, dies: bool) -> None:
        if dies:
            self.world.bird_kill(name)
        else:
            self.world.bird_start(name)

    @rule(name=gateways, cut=st.booleans())
    def path(self, name: str, cut: bool) -> None:
        if cut:
            self.world.path_cut(name)
        else:
            self.world.path_heal(name)

    @rule(name=gateways, drop_large_packets=st.booleans())
    def toggle_large_packets(self, name: str, drop_large_packets: bool) -> None:
        """Large packets are lost on the way, or pass again."""
        self.world.drop_large_packets(name, drop_large_packets)

    @rule(name=gateways, lossy=st.booleans())
    def loss(self, name: str, lossy: bool) -> None:
        """Toggle the loss of a third of a gateway's packets."""
        self.world.lossy(name, lossy)

    @rule(edge=edges, name=gateways)
    def link(self, edge: str, name: str) -> None:
        """Toggle the link between one edge and one gateway, if there is a second edge."""
        if len(self.world.edges) < 2:
            return
        if name in self.world.edges[edge].cut_off:
            self.world.link_heal(edge, name)
        else:
            self.world.link_cut(edge, name)

    @rule(name=gateways)
    def agent(self, name: str) -> None:
        gateway = self.world.gateways[name]
        if not gateway.powered:
            return
        if gateway.agent:
            self.world.agent_kill(name)
        else:
            self.world.agent_start(name)

    @rule(name=gateways)
    def toggle_stalled_agent(self, name: str) -> None:
        self.world.gateways[name].applies_commands = not self.world.gateways[name].applies_commands

    @rule(name=edges)
    def edge(self, name: str) -> None:
        edge = self.world.edges.get(name)
        if edge is None:
            return
        if edge.reachable:
            self.world.edge_lost(name)
        else:
            self.world.edge_back(name)

    @rule(name=edges)
    def wipe_edge_disk(self, name: str) -> None:
        """Wipe an edge's saved state. The leader finds out when the edge returns."""
        if name in self.world.edges:
            self.world.wipe_edge_state(name)

    @rule(name=edges)
    def toggle_edge_kernel_fault(self, name: str) -> None:
        edge = self.world.edges.get(name)
        if edge is not None:
            edge.stuck = not edge.stuck

    # ---- requests --------------------------------------------------------------------------------------------------

    @rule(name=gateways)
    def drain(self, name: str) -> None:
        if name in self.world.drains:
            self.world.undrain(name)
        else:
            self.world.drain(name)

    @rule()
    def hold(self) -> None:
        if self.world.machine.hold_request:
            self.world.release()
        else:
            self.world.hold()

    @rule()
    def failover(self) -> None:
        """Toggle manual failover."""
        self.world.spec = replace(self.world.spec, manual=not self.world.spec.manual)

    @rule(name=gateways)
    def move(self, name: str) -> None:
        record = self.world.machine
        if record.state in (S.ACTIVE_HEALTHY, S.IDLE) and name in candidates(
            record, self.world.view(), (record.owner,)
        ):
            self.world.reconcile(Event(E.MOVE_WANTED, "move by operator", target=name))

    @rule()
    def usage(self) -> None:
        self.world.spec = replace(self.world.spec, empty=not self.world.spec.empty)

    @rule(name=gateways)
    def membership(self, name: str) -> None:
        """A gateway leaves its group, whoever it is, or joins again; one always stays."""
        group = self.world.group
        left = tuple(g for g in GATEWAYS if (g in group.gateways) != (g == name))
        self.world.group = replace(group, gateways=left or GATEWAYS)

    @rule(count=st.integers(1, 2))
    def addresses(self, count: int) -> None:
        prefixes = ("192.0.2.0/26", "192.0.2.64/26")[:count]
        self.world.spec = replace(self.world.spec, addresses=prefixes)

    @rule(prefix=st.sampled_from(("192.0.2.0/26", "192.0.2.64/26")))
    def fence_foreign_prefix(self, prefix: str) -> None:
        """Fence a prefix for a deleted pool, on an edge that does not have it for this one."""
        self.world.fence_prefix_for_other_pool(prefix)

    @rule()
    def leader_change(self) -> None:
        self.world.change_leader()

    # ---- steps -----------------------------------------------------------------------------------------------------

    @rule()
    def reconcile(self) -> None:
        self.world.reconcile()

    @rule(name=st.sampled_from((*GATEWAYS, "edge-1", "edge-2")))
    def one_agent(self, name: str) -> None:
        self.world.run_agents(name)

    @rule()
    def all_agents(self) -> None:
        self.world.run_agents()

    @rule(name=edges)
    def plan(self, name: str) -> None:
        """Let an edge execute a plan that is due, whether or not it reaches the store."""
        self.world.execute_plans(name)

    @rule(name=edges)
    def toggle_delayed_reports(self, name: str) -> None:
        """Start delaying an edge's pool reports, or deliver them."""
        edge = self.world.edges.get(name)
        if edge is not None and edge.reports_delayed:
            self.world.deliver_reports()
        elif edge is not None:
            edge.reports_delayed = True

    @rule(times=st.integers(1, 3), back=st.booleans())
    def failures_without_leader(self, times: int, back: bool) -> None:
        """Kill successive owners while only the edges react. One may recover before the leader runs."""
        for _ in range(times):
            name = self.world.edges["edge-1"].routed_to
            if name is None:
                return
            self.world.power_cut(name)
            self.world.execute_plans()
            if back:
                self.world.power_on(name)

    @rule()
    def heal_all(self) -> None:
        """Heal all gateways, and allow time to converge and arm plans, as far as requests and edges permit."""
        for name, gateway in self.world.gateways.items():
            if not (gateway.powered and gateway.bird and gateway.path and gateway.alive):
                self.world.power_on(name)
            self.world.gateways[name].applies_commands = True
            for edge in self.world.edges:
                self.world.link_heal(edge, name)
        self.world.run(4, step_s=0.5)

    @rule(seconds=st.sampled_from((0.05, 0.3, 1.1, 3.1, 12.0)))
    def time(self, seconds: float) -> None:
        self.world.tick(seconds)

    # ---- invariants ------------------------------------------------------------------------------------------------

    @invariant()
    @precondition(lambda self: hasattr(self, "world"))
    def safe(self) -> None:
        assert self.world.violations() == []

    @invariant()
    @precondition(lambda self: hasattr(self, "world"))
    def epochs_are_unique(self) -> None:
        new = self.world.history[self.read :]
        self.read = len(self.world.history)
        for entry in new:
            if entry.epoch != self.newest:
                assert entry.epoch > self.newest, f"epoch {entry.epoch} after {self.newest}"
                self.newest = entry.epoch
        assert self.world.counter >= self.newest

    @invariant()
    @precondition(lambda self: hasattr(self, "world"))
    def nothing_is_withdrawn_without_a_target(self) -> None:
        record = self.world.machine
        if record.state in OWNED:
            assert edge_pool(record, self.world.spec).owner is not None, record
            assert (record.target is not None) == (record.state in (S.FAILURE_DETECTED, S.WITHDRAWN, S.DRAINING))
        if record.state in (S.HELD, S.STRANDED):
            assert record.target is None

    @invariant()
    @precondition(lambda self: hasattr(self, "world"))
    def several_edges_have_only_fallback_plans(self) -> None:
        if len(self.world.edges) > 1 and not self.world.spec.per_edge:
            assert not self.world.armed

    @invariant()
    @precondition(lambda self: hasattr(self, "world"))
    def edge_ahead_is_adopted_next(self) -> None:
        """The leader next adopts the epoch of an edge that is ahead, unless the pool is being deleted.

        If the edge's gateway has left the group, the edge gets a higher epoch once it is reachable. So it does if the
        edges parted before the pool was set to manual failover.
        """
        world = self.world
        reports = [edge.report for edge in world.edges.values() if edge.report]
        ahead = [report for report in reports if (report.executed_plan or 0) > world.machine.epoch]
        if ahead and not may_diverge(world.view()):
            member = all(report.owner in world.group.gateways for report in ahead)
            agree = len({(report.epoch, report.owner) for report in reports}) == 1
            if not (member and agree) and not all_edges_fresh(world.view()):
                return
            if not agree and world.machine.state not in AT_REST:
                return
            following = next_event(world.machine, world.view())
            wanted = E.PLAN_EXECUTED if member and agree else E.EDGE_RENEWED
            assert following is not None and following.name == wanted, (world.machine, following)

    def _assert_record_matches_edges(self) -> None:
        """Assert that the record and the edges agree on epoch, owner and armed plans, with no plan left to adopt."""
        record = self.world.machine
        armed = record.plan[0].epoch if record.plan else None
        for edge in self.world.edges.values():
            report = edge.report
            assert report is not None and (report.epoch, report.owner) == (record.epoch, record.owner)
            assert report.executed_plan is None and report.armed_plan == armed
        adopted = [e.epoch for e in self.world.history if e.event == E.PLAN_EXECUTED]
        assert len(adopted) == len(set(adopted)), "adopted once"
        assert unrecorded_plans(self.world) == []

    def teardown(self) -> None:
        """L1: faults stop, and the pool is at rest within the sum of the deadlines."""
        if not hasattr(self, "world"):
            return
        world = self.world
        world.drains.clear()
        world.spec = replace(world.spec, empty=False)
        world.group = replace(world.group, gateways=GATEWAYS)
        if world.machine.hold_request:
            world.release()
        world.deliver_reports()
        for edge in world.edges.values():
            edge.stuck = False
            for name in GATEWAYS:
                world.link_heal(edge.name, name)
            if not edge.reachable:
                world.edge_back(edge.name)
        for name, gateway in world.gateways.items():
            if not gateway.powered:
                world.power_on(name)
                continue
            gateway.applies_commands, gateway.agent, gateway.lost_s = True, True, None
            world.bird_start(name)
            world.path_heal(name)
            world.drop_large_packets(name, False)
            world.lossy(name, False)
        world.run(LIVENESS_S, step_s=0.5)
        assert world.violations() == []
        assert world.state == S.ACTIVE_HEALTHY, world.machine
        assert {edge.routed_to for edge in world.edges.values()} == {world.machine.owner}
        assert world.machine.addresses == world.spec.addresses
        self._assert_record_matches_edges()
        announcing = {g.name for g in world.gateways.values() if g.announcing}
        assert announcing == {world.machine.owner}
        assert {c.type for c in world.machine.conditions} <= {"Damped", "ManualFailover"}
        world.delete()
        world.run(1)
        assert world.forgotten and {edge.routed_to for edge in world.edges.values()} == {None}


RandomWorld.TestCase.settings = settings(
    stateful_step_count=40,
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)
TestRandomWorld = pytest.mark.many(RandomWorld.TestCase)


def test_a_silent_edge_that_failed_over_to_a_removed_gateway_is_outbid_when_it_returns():
    world = ModelWorld(GATEWAYS, ("edge-1",))
    world.run(1)
    steps = RandomWorld()
    steps.world = world
    world.power_cut("gw-a")
    steps.all_agents()
    assert world.edges["edge-1"].routed_to == "gw-b"
    world.edge_lost("edge-1")
    steps.membership("gw-b")
    world.tick(1.1)
    steps.edge_ahead_is_adopted_next()
    assert next_event(world.machine, world.view()) is None
    world.edge_back("edge-1")
    world.run(LIVENESS_S)
    assert (world.machine.owner, world.edges["edge-1"].routed_to, world.violations()) == ("gw-c", "gw-c", [])


def test_edges_that_have_parted_get_one_gateway_when_failover_becomes_manual():
    steps = RandomWorld()
    steps.begin(count=2, at_once=False, per_edge=True)
    steps.link("edge-1", "gw-a")
    steps.all_agents()
    steps.failover()
    world = steps.world
    assert [edge.routed_to for edge in world.edges.values()] == ["gw-b", "gw-a"]
    steps.edge_ahead_is_adopted_next()
    world.run(LIVENESS_S)
    assert ({edge.routed_to for edge in world.edges.values()}, world.violations()) == ({world.machine.owner}, [])
