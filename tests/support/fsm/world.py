"""A model of one pool and its agents, driven by the state machine's effects, without a store.

The leader's part is the real core; the agents are fakes. A dead agent's last report remains, as it does in etcd,
and the reports of an edge that cannot reach etcd arrive once it is back.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from fsm.fence import FenceState
from fsm.health.gateway import GatewayView, HealthSnapshot, Liveness, assess_gateway
from fsm.invariants import check_epoch_owners, check_epochs_increase
from fsm.keys import MachineId
from fsm.pool import core
from fsm.pool.conditions import update_status, with_known_edges
from fsm.pool.desired import EDGE, NODE, AgentId, pool_desired
from fsm.pool.evaluate import next_event
from fsm.pool.events import Event
from fsm.pool.split import with_partial_paths
from fsm.pool.view import PoolView
from fsm.records import (
    AgentRecord,
    EdgeGatewaySpec,
    EdgePool,
    EdgePoolReport,
    EdgeReport,
    EdgeSpec,
    GatewayDrain,
    GatewayObservation,
    HistoryEntry,
    NodePool,
    NodePoolReport,
    NodeReport,
    Plan,
    PoolRecord,
    PoolSpec,
)
from fsm.records.finishing import KEEPS_CONNECTIONS
from fsm.types import Heartbeat, Instant
from orchestrator.store.schema.records import decode, encode
from tests.sim.invariants import (
    AppliedEpoch,
    EdgeSnapshot,
    PrefixSnapshot,
    check_applied_epochs,
    check_former_owners,
    check_plan_chain,
    check_reserved_epochs,
    check_single_command,
    check_single_path,
)
from tests.support.fake_agents import FakeEdge, FakeGateway

POOL = "web"
PREFIXES = ("192.0.2.0/26",)
STALE_S, EXPIRED_S = 1.0, 3.0


@dataclass
class ModelGateway(FakeGateway):
    """A fake gateway and its records in the store."""

    lan_targets: int = 1
    lan: tuple[str, ...] = ("10.10.0.13",)
    """Nodes on the cluster LAN that answer it."""
    lost_s: float | None = None
    report: NodePoolReport | None = None


@dataclass
class ModelEdge(FakeEdge):
    """A fake edge and its state in the store."""

    reachable: bool = True
    reports_delayed: bool = False
    """If true, its pool reports are held until `deliver_reports`."""
    lost_s: float | None = None
    fresh_since_s: float = 0.0
    instance: int = 1
    capabilities: tuple[str, ...] = (KEEPS_CONNECTIONS,)
    report: EdgePoolReport | None = None
    witnesses: dict[str, GatewayObservation] = field(default_factory=dict)

    @property
    def routed_to(self) -> str | None:
        """The gateway to which the edge routes the pool."""
        return self.routes.get(POOL)

    def registered(self) -> AgentRecord:
        """The edge as recorded in the store."""
        incarnation = f"i-{self.instance}@{self.first_revision}"
        record = AgentRecord(self.name, "edge", f"i-{self.instance}", "1", "key", incarnation=incarnation)
        return replace(record, capabilities=self.capabilities)

    def snapshot(self) -> EdgeSnapshot | None:
        """The edge's kernel state, for S1. The model has no linger. An edge reports its own kernel failures."""
        taken = self.fence.pools.get(POOL)
        if taken is None or self.failed:
            return None
        through = (self.routed_to,) if self.routed_to else ()
        finishing = tuple(name for (_, name), kept in self.kept.items() if kept.connections)
        former = {each.gateway: each.limit_s for each in taken.command.former}
        seen = PrefixSnapshot(through, through + finishing, taken.command.epoch, taken.command.owner, former=former)
        return EdgeSnapshot(self.name, dict.fromkeys(taken.command.prefixes, seen))


class ModelWorld:
    """A whole site. `reconcile` runs the leader once, `run_agents` applies the desired state, `tick` passes time."""

    def __init__(self, gateways: tuple[str, ...] = ("gw-a", "gw-b"), edges: tuple[str, ...] = ("edge-1",)) -> None:
        self.now_s = 1000.0
        self.counter = 0
        self.revision = 1
        self.leader, self.term = "orchestrator-1", 1
        self.group = EdgeGatewaySpec(
            name="group",
            edges=tuple(EdgeSpec(name, "203.0.113.1", 64512) for name in edges),
            gateways=gateways,
            gateway_asn=64513,
            slots={name: slot for slot, name in enumerate(gateways)},
            edge_numbers={name: number for number, name in enumerate(edges)},
        )
        self.spec: PoolSpec = PoolSpec(POOL, "192.0.2.0/24", PREFIXES, "group")
        self.gateways = {name: ModelGateway(name) for name in gateways}
        self.edges = {name: ModelEdge(name) for name in edges}
        self.drains: dict[str, GatewayDrain] = {}
        self.record: PoolRecord | None = None
        self.forgotten = False
        self.history: list[HistoryEntry] = []
        self.desired: dict[AgentId, EdgePool | NodePool] = {}
        self.desired_revision: dict[AgentId, int] = {}
        self.applied: list[AppliedEpoch] = []
        self.foreign_epochs: set[int] = set()
        """The epochs allocated to other pools."""
        self.armed: dict[int, Plan] = {}
        """Every plan ever sent to an edge, by epoch."""
        self._update_reports()

    # ---- what the leader sees --------------------------------------------------------------------------------------

    def _liveness(self, alive: bool, lost_s: float | None, fresh_since_s: float = 0.0) -> Liveness:
        if alive or lost_s is None:
            return Liveness(Heartbeat.FRESH, 0.0, fresh_since_s)
        age_s = self.now_s - lost_s
        if age_s < STALE_S:
            return Liveness(Heartbeat.FRESH, age_s, fresh_since_s)
        return Liveness(Heartbeat.STALE if age_s < EXPIRED_S else Heartbeat.EXPIRED, age_s, fresh_since_s)

    def world(self) -> HealthSnapshot:
        return HealthSnapshot(
            edges={
                e.name: replace(self._liveness(e.reachable, e.lost_s, e.fresh_since_s), record=e.registered())
                for e in self.edges.values()
            },
            nodes={g.name: self._liveness(g.alive, g.lost_s) for g in self.gateways.values()},
            edge_reports={e.name: EdgeReport("1", dict(e.witnesses), "up") for e in self.edges.values()},
            node_reports={
                g.name: NodeReport("1", True, (), g.lan_targets, len(g.lan), g.leaving, lan_answering=g.lan)
                for g in self.gateways.values()
            },
            drains=self.drains,
        )

    def views(self) -> Mapping[str, GatewayView]:
        world = self.world()
        views = {name: assess_gateway(name, self.group, world) for name in self.group.gateways}
        return with_partial_paths(views, self.spec)

    def view(self) -> PoolView:
        world = self.world()
        return PoolView(
            now_s=self.now_s,
            spec=self.spec,
            group=self.group,
            gateways=self.views(),
            edges=world.edges,
            edge_reports={e.name: e.report for e in self.edges.values() if e.report is not None},
            node_reports={g.name: g.report for g in self.gateways.values() if g.report is not None},
            ready_since_s={g.name: g.healthy_since_s for g in self.gateways.values()},
            reachable_since_s={g.name: max(g.healthy_since_s, 1000.0) for g in self.gateways.values() if g.passes},
            commands={
                name: (command, self.desired_revision[role, name])
                for (role, name), command in self.desired.items()
                if isinstance(command, EdgePool)
            },
        )

    # ---- the leader ------------------------------------------------------------------------------------------------

    def instant(self) -> Instant:
        return Instant(self.now_s, int(self.now_s * 1000))

    def reconcile(self, first: Event | None = None) -> core.Step:
        """Run and commit one reconcile pass. `first` is an operator's event."""
        if self.forgotten:
            raise AssertionError("the machine is forgotten")
        before = self.record or core.new_record(MachineId("pool", POOL), self.instant(), self.leader, self.term)
        view, events = self.view(), iter([first] if first else [])

        def following(record: PoolRecord) -> Event | None:
            asked = next(events, None)
            event = asked or next_event(record, view)
            if event is not None and event is not asked:
                ignored = core.handle(record, event, self.instant(), self.counter).ignored
                assert not ignored, f"{event.name} in {record.state} would hide all that is less urgent: {ignored}"
            return event

        taken = with_known_edges(core.resume(before, self.instant(), self.leader, self.term), view)
        step = core.settle(taken, following, self.instant(), self.counter)
        self.counter = step.epoch_counter
        self.history += step.entries
        self.forgotten = step.deleted
        self.record = update_status(step.record, view)
        self._publish()
        return step

    def _publish(self) -> None:
        """Write desired state, each key with the revision of its last change."""
        record = self.machine
        desired = {} if self.forgotten else pool_desired(record, self.spec, self.group)
        self.revision += 1
        for key, value in desired.items():
            if self.desired.get(key) != value:
                self.desired_revision[key] = self.revision
                self.armed |= {plan.epoch: plan for plan in value.plan} if isinstance(value, EdgePool) else {}
        self.desired = dict(desired)

    def change_leader(self, name: str = "orchestrator-2") -> None:
        """Start a leader from the stored state. It may be the previous leader, restarted."""
        if not self.forgotten and self.record is not None:
            self.record = decode(encode(self.record), PoolRecord)
        self.leader, self.term = name, self.term + 1

    @property
    def machine(self) -> PoolRecord:
        assert self.record is not None, "the leader has not looked yet"
        return self.record

    @property
    def state(self) -> str:
        return self.machine.state

    # ---- the agents ------------------------------------------------------------------------------------------------

    def run_agents(self, *only: str) -> None:
        """Let every running agent (or those named) apply its commands and report the result."""
        for gateway in self.gateways.values():
            if gateway.alive and gateway.applies_commands and (not only or gateway.name in only):
                self._run_gateway(gateway)
        for edge in self.edges.values():
            if edge.reachable and (not only or edge.name in only):
                self._run_edge(edge)
        self._update_reports()

    def _run_gateway(self, gateway: ModelGateway) -> None:
        command = self.desired.get((NODE, gateway.name))
        commands = {POOL: command} if isinstance(command, NodePool) else {}
        if commands != gateway.commands:
            self.applied += [
                AppliedEpoch(gateway.name, p, order.epoch) for order in commands.values() for p in order.prefixes
            ]
        gateway.apply(commands)
        gateway.report = gateway.pool_report(POOL)

    def _run_edge(self, edge: ModelEdge) -> None:
        """Apply the edge's command, then execute its plan if that is due."""
        key = (EDGE, edge.name)
        command = self.desired.get(key)
        commands = {POOL: (command, self.desired_revision[key])} if isinstance(command, EdgePool) else {}
        edge.drop(commands)
        self._record_applied(edge, edge.apply(commands, self._observe(edge), self.now_s))
        if commands:
            self._execute_plan(edge)

    def _execute_plan(self, edge: ModelEdge) -> None:
        self._record_applied(edge, edge.execute_plans(self._observe(edge), self.now_s))

    def _record_applied(self, edge: ModelEdge, acted: list[str]) -> None:
        """Record the applied command for the invariant checks."""
        if acted and not edge.failed:
            command = edge.fence.pools[POOL].command
            self.applied += [AppliedEpoch(edge.name, prefix, command.epoch) for prefix in command.prefixes]

    def _observe(self, edge: ModelEdge) -> dict[str, GatewayObservation]:
        return edge.observe(self.gateways.values(), self.now_s)

    def execute_plans(self, *only: str) -> None:
        """Edges (or those named) do what their plans say, whether they reach etcd or not."""
        for edge in self.edges.values():
            if not only or edge.name in only:
                self._execute_plan(edge)
        self._update_reports()

    def deliver_reports(self) -> None:
        """Deliver the edges' delayed reports."""
        for edge in self.edges.values():
            edge.reports_delayed = False
        self._update_reports()

    def _update_reports(self) -> None:
        """Update the reports of the edges that reach etcd."""
        for edge in (edge for edge in self.edges.values() if edge.reachable):
            edge.witnesses = self._observe(edge)
            if not edge.reports_delayed:
                edge.report = edge.pool_report(POOL, self.gateways.values(), edge.witnesses)

    # ---- time and faults -------------------------------------------------------------------------------------------

    def tick(self, seconds: float) -> None:
        self.now_s += seconds
        for edge in self.edges.values():
            edge.end_outages(self._observe(edge), self.now_s)
        self._update_reports()

    def power_cut(self, name: str) -> None:
        gateway = self.gateways[name]
        gateway.die()
        gateway.lost_s = self.now_s if gateway.lost_s is None else gateway.lost_s
        self._update_reports()

    def power_on(self, name: str) -> None:
        """Boot a gateway without announcements: its announcement file was on tmpfs."""
        self.gateways[name] = ModelGateway(name, healthy_since_s=self.now_s)
        self._update_reports()

    def bird_kill(self, name: str) -> None:
        self.gateways[name].bird = False
        self._update_reports()

    def bird_start(self, name: str) -> None:
        self.gateways[name].bird, self.gateways[name].healthy_since_s = True, self.now_s
        self._update_reports()

    def path_cut(self, name: str) -> None:
        self.gateways[name].path = False
        self._update_reports()

    def path_heal(self, name: str) -> None:
        self.gateways[name].path, self.gateways[name].healthy_since_s = True, self.now_s
        self._update_reports()

    def drop_large_packets(self, name: str, drop_large_packets: bool = True) -> None:
        """Make the gateway's tunnel path drop large packets, or restore it."""
        self.gateways[name].passes_large_packets = not drop_large_packets
        self._update_reports()

    def lossy(self, name: str, lossy: bool = True) -> None:
        """Make the gateway's tunnel path lose a third of its packets, or restore it."""
        self.gateways[name].lossy, self.gateways[name].healthy_since_s = lossy, self.now_s
        self._update_reports()

    def link_cut(self, edge: str, gateway: str) -> None:
        """Cut the link between one edge and one gateway."""
        self.edges[edge].cut_off.add(gateway)
        self._update_reports()

    def link_heal(self, edge: str, gateway: str) -> None:
        self.edges[edge].cut_off.discard(gateway)
        self.edges[edge].healed_s[gateway] = self.now_s
        self._update_reports()

    def agent_kill(self, name: str) -> None:
        self.gateways[name].agent, self.gateways[name].lost_s = False, self.now_s

    def agent_start(self, name: str) -> None:
        self.gateways[name].agent, self.gateways[name].lost_s = True, None

    def edge_lost(self, name: str) -> None:
        self.edges[name].reachable, self.edges[name].lost_s = False, self.now_s

    def wipe_edge_state(self, name: str) -> None:
        """Wipe the edge's disk but keep its kernel state. It gets a new lease, so its reports are lost."""
        edge = self.edges[name]
        edge.fence, edge.report = FenceState(), None
        edge.instance, edge.first_revision = edge.instance + 1, self.revision
        self._update_reports()

    def fence_prefix_for_other_pool(self, prefix: str) -> None:
        """Fence the prefix on the edges at the newest epoch, for a pool that has since been deleted."""
        self.counter += 1
        self.foreign_epochs.add(self.counter)
        for edge in self.edges.values():
            held = [pool for pool, taken in edge.fence.pools.items() if prefix in taken.command.prefixes]
            if not held:
                edge.fence = replace(edge.fence, floor={**edge.fence.floor, prefix: self.counter})

    def edge_back(self, name: str) -> None:
        edge = self.edges[name]
        edge.reachable, edge.lost_s, edge.fresh_since_s = True, None, self.now_s
        self._update_reports()

    def drain(self, name: str) -> None:
        self.drains[name] = GatewayDrain(name, "maintenance", "operator")

    def undrain(self, name: str) -> None:
        del self.drains[name]

    def hold(self, reason: str = "hold by operator") -> None:
        self.record = replace(self.machine, hold_request=reason)

    def release(self) -> None:
        self.record = replace(self.machine, hold_request="")

    def delete(self) -> None:
        self.spec = replace(self.spec, deleted=True)

    # ---- running ---------------------------------------------------------------------------------------------------

    def run(self, seconds: float = 0.0, step_s: float = 0.25) -> None:
        """Leader and agents take turns until nothing changes, then time passes in steps, and so on."""
        end = self.now_s + seconds
        while True:
            self._quiesce()
            if self.now_s >= end or self.forgotten:
                return
            self.tick(min(step_s, end - self.now_s))

    def _quiesce(self) -> None:
        for _ in range(40):
            if self.forgotten:
                return
            step = self.reconcile()
            before = self.reports()
            self.run_agents()
            if not step.entries and self.reports() == before:
                return
        raise AssertionError(f"no quiet: {[(e.from_state, e.event, e.to_state) for e in self.history[-8:]]}")

    def reports(self) -> tuple[object, ...]:
        return (*(e.report for e in self.edges.values()), *(g.report for g in self.gateways.values()))

    def violations(self) -> list[str]:
        """The current violations of S1 and S2."""
        found = [text for e in self.edges.values() if (seen := e.snapshot()) for text in check_single_path(seen)]
        found += check_single_command({agent: w for (_, agent), w in self.desired.items() if isinstance(w, EdgePool)})
        found += [*check_epoch_owners({POOL: self.history}), *check_epochs_increase(POOL, self.history)]
        for command in (each for each in self.desired.values() if isinstance(each, EdgePool)):
            found += [*check_plan_chain(command), *check_former_owners(command)]
        found += check_reserved_epochs(self.armed.values(), self.history)
        found += check_applied_epochs(self.applied)
        refusals = (refusal for edge in self.edges.values() for refusal in edge.refusals)
        return found + [refusal.reason for refusal in refusals if refusal.above not in self.foreign_epochs]

    def states(self, since: int = 0) -> list[str]:
        """States entered, in order, from that entry of the history on."""
        return [entry.to_state for entry in self.history[since:] if entry.to_state != entry.from_state]


def settled(*, gateways: tuple[str, ...] = ("gw-a", "gw-b"), edges: tuple[str, ...] = ("edge-1",)) -> ModelWorld:
    """A world whose pool stands in ActiveHealthy with a ready standby, and with one edge, which has a plan."""
    world = ModelWorld(gateways, edges)
    world.run(seconds=1.0)
    assert world.state == "ActiveHealthy", world.history
    return world
