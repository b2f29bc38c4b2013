"""Planted faults: each disables a safeguard of the product, and the simulation must notice.

Each names the steps that expose it, so few trials suffice. The same trials pass without the fault.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from dataplane.model import Route
from dataplane.probe.lan import LanProbe
from fsm import fence
from fsm.egress import core as policy_core
from fsm.egress import view as policy_view
from fsm.kinds import KINDS
from fsm.lans import links
from fsm.placement import rank
from fsm.pool import actions as pool_acts
from fsm.pool import balance, desired, edge_epochs, evaluate, finishing, move_causes, split
from fsm.pool import core as pool_core
from fsm.pool.affinity import move_epoch
from fsm.pool.events import Event, MoveReason, PoolEvent
from fsm.records import Plan, PoolSpec
from fsm.records.finishing import Remaining
from fsm.types import PoolState
from orchestrator.agent import store_session
from orchestrator.edge import bgp, fallback, health, kept_flows, reconciler, shared_outage
from orchestrator.edge.bgp import BgpSessions
from orchestrator.edge.commands import CommandQueue
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.failover import FailoverExecutor
from orchestrator.edge.keeper import FlowKeeper
from orchestrator.edge.moves import PoolMover
from orchestrator.edge.shared_outage import SiteOutages
from orchestrator.edge.state import EdgeState
from orchestrator.edge.steering import SharedPrefixes, Steering
from orchestrator.egress import recovery
from orchestrator.egress.controller import TenantEgress
from orchestrator.leader import egress, gateway_health, transactions
from orchestrator.leader.edge_answers import EdgeAnswers
from orchestrator.leader.idle import IdleCoordinator, RollCall
from orchestrator.leader.transactions import TransactionWriter
from orchestrator.store.cache import StoreCache
from orchestrator.store.identity import generation
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import ModifiedAt
from orchestrator.store.session.arrivals import HeartbeatArrivals
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import Registration
from tests.sim.checker import KEYS
from tests.sim.row_coverage import SUPERSEDED_MID_MOVE, Step
from tests.sim.shards import LONE_POWER_CUT

TRUE_GUARD = ModifiedAt("/nothing", 0)
"""A guard that is true."""


@dataclass(frozen=True)
class Planted:
    """`plant` applies the fault, `steps` expose it, and one of `invariants` must fail."""

    plant: Callable[[], None]
    invariants: tuple[str, ...]
    steps: tuple[Step, ...] = ()
    edges: int = 1
    egress: bool = False
    partitions: bool = False
    shards: bool = False
    shared_faults: tuple[int, ...] = ()
    """The phases of `tests.sim.shared_faults` that expose it."""
    cause: str = ""
    """The trial of `tests.sim.moves` that exposes it."""
    idle_servers: tuple[int, ...] = ()
    """The phases of `tests.sim.idle_servers` that expose it."""
    idle_unhealthy: tuple[int, ...] = ()
    homes: tuple[int, ...] = ()
    """The phases of `tests.sim.homes` that expose it."""
    leaderless: tuple[int, ...] = ()
    """The phases of `tests.sim.leaderless` that expose it."""
    connections: bool = False


def _patch(owner: Any, name: str, value: object) -> Callable[[], None]:
    """A patch that replaces an attribute."""

    def put() -> None:
        assert hasattr(owner, name), f"{owner} has no {name} any more"
        setattr(owner, name, value)

    return put


def _cause(name: MoveReason, **changes: Any) -> Callable[[], None]:
    """A patch that changes one row of the causes of planned moves."""
    rows = tuple(row._replace(**changes) if row.name == name else row for row in move_causes.CAUSES)
    return _patch(move_causes, "CAUSES", rows)


def _never(name: MoveReason) -> Callable[[], None]:
    return _cause(name, condition=lambda _: None)


def _both(one: Callable[[], None], other: Callable[[], None]) -> Callable[[], None]:
    """Two patches, for safeguards that cover for each other."""

    def plant() -> None:
        one()
        other()

    return plant


def _returns(owner: Any, name: str, value: object = None) -> Callable[[], None]:
    """A patch that makes a function do nothing and return `value`."""
    return _patch(owner, name, lambda *_args, **_options: value)


def _returns_async(owner: Any, name: str, value: object = None) -> Callable[[], None]:
    """A patch that makes a coroutine function do nothing and return `value`."""

    async def idle(*_args: object, **_options: object) -> object:
        return value

    return _patch(owner, name, idle)


def _hangs(owner: Any, name: str) -> Callable[[], None]:
    """A patch that makes a coroutine function block forever."""

    async def wait(*_args: object, **_options: object) -> None:
        await asyncio.Event().wait()

    return _patch(owner, name, wait)


def _wrapped(owner: Any, name: str, wrap: Callable[[Any], Any]) -> Callable[[], None]:
    """A patch that replaces a function with `wrap(function)`."""
    return _patch(owner, name, wrap(getattr(owner, name)))


def _unguarded(part: str) -> Callable[[], None]:
    """A patch that removes the leader's revision guards on keys that contain `part`."""
    return _wrapped(
        transactions,
        "ModifiedAt",
        lambda made: lambda key, revision: TRUE_GUARD if part in key else made(key, revision),
    )


def _in_a_move(plant: Callable[[], None], invariant: str, *then: Step) -> Planted:
    """A fault that open connections expose, in a planned move or in the steps that follow it."""
    return Planted(plant, (invariant,), (Step("drain", 1.0), *then), connections=True)


def _trusting_every_router(same_router: Any) -> Any:
    return lambda witnesses, _trusts: same_router(witnesses, lambda *_names: True)


def _unfenced(stay: Any) -> Any:
    return lambda *fields, **named: replace(stay(*fields, **named), is_fenced=False)


def _keeps_former_deadlines(resume: Any) -> Any:
    return lambda record, *rest: replace(resume(record, *rest), finishing=record.finishing)


async def _forgets_holds(keeper: FlowKeeper) -> None:
    keeper._set({})


def _synced_from_the_start(agent: Any) -> Any:
    def init(self: Any, runtime: Any, **parts: Any) -> None:
        agent(self, runtime, **parts)
        self._reconciler._synced = True

    return init


def _reads_once(reload: Any) -> Any:
    async def read(self: Mirror) -> None:
        if not self.ready.is_set():
            await reload(self)

    return read


def _renews_always(renew: Any) -> Any:
    async def renewed(self: Any) -> bool:
        self._renewed_progress = -1
        return bool(await renew(self))

    return renewed


async def _writes_later(self: Any, state: EdgeState) -> bool:
    asyncio.create_task(self._persisted.write(state))  # noqa: RUF006 - part of the planted bug
    return True


def _zero_is_absent(mod_revision):
    def changed(self, key):
        return 0 if self.epoch_counter == 0 and key == KEYS.epoch_counter else mod_revision(self, key)

    return changed


def _ignores_restores(compare):
    return lambda memory, meta, *rest: compare(memory, meta and replace(meta, restored_ms=0), *rest)


def _paths_removed(_record: object, _view: object) -> Event:
    return Event(PoolEvent.PATHS_REMOVED, "confirmed")


NO_LEADER = Step("kill_all_orchestrators", duration_scale=3.0)
OWNER_DIES = Step("power_cut", 0.4, "owner")
NEXT_LEADER_IS_LATE = (
    Step("watch_events_delayed", 0.0, "follower", duration_scale=2.0), Step("drain", 0.3),
    Step("terminate", 0.6, "leader"),
    Step("create", 0.6),
)  # fmt: skip


def _ranks_again(settle):
    def changed(policy, wanted, view, *rest):
        best = rank(policy.name, view.gateways)[0] if policy.gateway else ""
        return settle(policy if best == policy.gateway else replace(policy, gateway=best), wanted, view, *rest)

    return changed


def _confirms_blindly(verify):
    def changed(self, actual):
        verify(self, actual)
        self._attachments = tuple(replace(each, error="") for each in self._attachments)

    return changed


def _plans_differ_by_edge():
    def changed(record, spec, group):
        wanted = desired.pool_desired(record, spec, group)
        if (command := wanted.get(("edge", "edge-2"))) is not None:
            pairs = zip(command.plan, reversed(command.plan), strict=True)
            wanted["edge", "edge-2"] = replace(command, plan=tuple(replace(p, target=q.target) for p, q in pairs))
        return wanted

    KINDS["pool"] = replace(KINDS["pool"], desired=changed)


def _unfenced_shard(accept):
    def changed(pools, floor, name, new):
        pools.pop(name, None)
        floor.pop(name, None)
        return accept(pools, floor, name, new)

    return changed


def _looks_up_other_houses(update):
    def changed(self, results, interval_s, now, interrupted_s, congested):
        if any(result.status == "failing" for result in results.values()):
            interrupted_s = {
                name: at_s for name, at_s in interrupted_s.items() if name not in congested or results[name]
            }
        return update(self, results, interval_s, now, interrupted_s, congested)

    return changed


_NO_FORMER_OWNER = _patch(finishing, "leaving", lambda event, *_: event)
"""A former owner may send until it is fenced, which hides the faults of a move's linger."""

PLANTED: dict[str, Planted] = {
    "a stale command is applied": Planted(
        _returns(fence, "_refusal"), ("S1", "S2"), (NO_LEADER, OWNER_DIES, Step("kill_agent", 1.0, "edge"))
    ),
    "a write without the leader's guard": Planted(
        _wrapped(TransactionWriter, "commit", lambda commit: lambda self, b, _, n: commit(self, b, TRUE_GUARD, n)),
        ("S5",),
    ),
    "an epoch is allocated twice": Planted(_unguarded("counter"), ("S2",), NEXT_LEADER_IS_LATE),
    "a record is written over a newer one": Planted(_unguarded("machines"), ("S2", "L1", "S4"), NEXT_LEADER_IS_LATE),
    "a plan reuses its base epoch": Planted(
        _patch(pool_acts, "Plan", lambda target, _epoch, base: Plan(target, base, base)), ("S2",)
    ),
    "a takeover keeps the epoch": Planted(
        _wrapped(pool_acts, "start_move", lambda _: lambda draft: draft.update(target=draft.event.target)),
        ("S2",), (Step("lan_cut", 0.0, "owner"),),
    ),
    "an executed plan is neither adopted nor superseded": Planted(
        _both(_returns(edge_epochs, "_executed_plan"), _returns(edge_epochs, "_edge_renewed")), ("L1", "S4"),
        (NO_LEADER, replace(OWNER_DIES, duration_scale=0.2)),
    ),
    "a refused epoch is not superseded": Planted(
        _returns(edge_epochs, "_epoch_refused"), ("L1", "S4"),
        (*(replace(step, duration_scale=60.0) for step in SUPERSEDED_MID_MOVE[:2]), SUPERSEDED_MID_MOVE[2]),
    ),
    "an edge that lost its state gets no new commands": Planted(
        _both(_returns(edge_epochs, "renewed_edges", ()), _returns(evaluate, "_plan_outdated")), ("L1", "S4"),
        (Step("edge_reboot"), Step("edge_state_lost", 0.1)),
    ),
    "an epoch counter of 0 is taken for an absent key": Planted(
        _wrapped(StoreCache, "mod_revision", _zero_is_absent),
        ("L1",), (Step("reinstall_server"),),
    ),
    "a restored server succeeds only the generations in its backup": Planted(
        _wrapped(generation, "compare", _ignores_restores), ("L1", "S4"),
        (Step("restore_server_backup", duration_scale=0.1), Step("restore_server_backup", 0.0, duration_scale=8.0)),
    ),
    "a deletion skips confirmation": Planted(
        lambda: evaluate._BY_STATE.__setitem__(PoolState.TERMINATING, _paths_removed), ("L1", "S4"),
        (Step("store_cut", 0.0, "edge"), Step("delete", 0.1)),
    ),
    "the old gateway may go on sending": Planted(_returns_async(Steering, "_revoke"), ("S1", "S4"), (OWNER_DIES,)),
    "the linger of a move does not end": Planted(
        _both(_returns_async(PoolMover, "_drain"), _NO_FORMER_OWNER), ("S1", "S4"), (Step("drain"),),
    ),
    "commands are applied before they are saved": Planted(
        _patch(CommandQueue, "_persist", _writes_later), ("S1", "S2"),
        (Step("disk_stall", 0.0, "edge"), Step("drain", 0.1),
         Step("kill_agent", 0.0, "edge", PoolState.PEER_UPDATED, 0.2)), edges=2,
    ),
    "a plan that the kernel shows is forgotten": Planted(
        _returns_async(FailoverExecutor, "recover"), ("S1", "S2"),
        (NO_LEADER, Step("disk_stall", 0.3), OWNER_DIES, Step("kill_agent", 0.8, "edge", duration_scale=0.2)),
    ),
    "a watch that loses events is trusted": Planted(
        _returns_async(Mirror, "_lags", False), ("L1", "S4"),
        (Step("watch_events_lost", 0.0, "edge", duration_scale=0.5), Step("delete", 0.1)),
    ),
    "what was compacted away is not read again": Planted(
        _wrapped(Mirror, "_reload", _reads_once), ("L1", "S4", "livelock"),
        (Step("compaction", 0.0, "edge"), Step("drain_all", 0.2)),
    ),
    "a lease is renewed without progress": Planted(
        _wrapped(LeaseSession, "renew", _renews_always), ("L1", "S4"), (Step("stuck_leader"), Step("delete", 0.5))
    ),
    "a lost registration is not restored": Planted(
        _hangs(Registration, "maintain"), ("L1",), (Step("lease_expiry", 0.0, "edge"), Step("drain_all", 0.5))
    ),
    "foreign routes are treated as ours": Planted(
        _patch(Route, "ours", property(lambda _: True)), ("S3",)
    ),
    "an edge prunes routes before its first sync": Planted(
        _wrapped(EdgePoolController, "__init__", _synced_from_the_start), ("S4",),
        (Step("store_cut", 0.0, "edge"), Step("edge_state_lost", 0.1)),
    ),
    "each edge has its own order of standbys": Planted(
        _plans_differ_by_edge, ("S2",), partitions=True
    ),
    "edges fail every pool over by themselves": Planted(
        _patch(PoolSpec, "may_split", property(lambda _: True)), ("P1", "P5"), partitions=True
    ),
    "edges get no plans": Planted(_patch(PoolSpec, "may_split", property(lambda _: False)), ("P1",), partitions=True),
    "an edge that failed over is ordered back at once": Planted(
        _patch(split, "edges_needing_command", lambda *both: tuple(split.edges_ahead(*both))), ("P3",), partitions=True
    ),
    "a split outlasts its cause": Planted(_returns(split, "rejoining_edges", ()), ("P2",), partitions=True),
    "a partial path moves nothing": Planted(_never(MoveReason.PARTIAL_PATH), ("P2",), partitions=True),
    "a partial path has no hold-down time": Planted(
        _patch(gateway_health, "PARTIAL_MOVE_AFTER_MS", 0), ("P5",), partitions=True
    ),
    "a pause is taken for a failure of the slower gateway": Planted(
        _returns(BgpSessions, "interrupted_s", float("-inf")), ("M1",), shared_faults=(0, 1, 2, 3)
    ),
    "a standby's old probe result counts": Planted(
        _returns(health, "unproven_targets", ()), ("M1",), shared_faults=(5, 6, 7)
    ),
    "a gateway vouches for the LAN until it has lost it": Planted(
        _returns(LanProbe, "_doubt"), ("M1",), shared_faults=(8,)
    ),
    "the first gateway to recover gets the pools": Planted(
        _patch(gateway_health, "SHARED_FAULT_GRACE_MS", 0), ("M1",), shared_faults=(8,)
    ),
    "a dead owner is awaited for long": Planted(_patch(shared_outage, "MAX_GRACE_S", 60), ("M2",), shared_faults=(9,)),
    "a split is not reported": Planted(_patch(split, "EDGES_SPLIT", "Other"), ("P4",), partitions=True),
    "a shard's stale command is applied": Planted(
        _wrapped(fence, "_accept_shard", _unfenced_shard), ("S1", "S2"),
        (NO_LEADER, OWNER_DIES, Step("kill_agent", 1.0, "edge")), shards=True,
    ),
    "a shard revokes the owners of the others": Planted(
        _returns(SharedPrefixes, "needed_by", frozenset()), ("S1",), (OWNER_DIES,), shards=True
    ),
    "a shard cuts the drain of another short": Planted(
        _both(_returns(SharedPrefixes, "begin_move"), _NO_FORMER_OWNER), ("S1",),
        (Step("kernel_slow"), Step("drain_gateway", 0.1, "owner")), shards=True,
    ),
    "a gateway may send after its last shard has left": Planted(
        _returns(SharedPrefixes, "end_moves"), ("S1",), (Step("drain_gateway", 0.0, "owner"),), shards=True
    ),
    "a shard writes the route of another": Planted(
        _patch(Steering, "routes_of", lambda self, _: self.routes), ("S1",), (OWNER_DIES,), shards=True
    ),
    "shards never return": Planted(_never(MoveReason.BALANCE), ("S4",), (LONE_POWER_CUT,), shards=True),
    "a pool never returns to its backend": Planted(_never(MoveReason.AFFINITY), ("C1",), cause=MoveReason.AFFINITY),
    "affinity undoes preemption": Planted(
        _cause(MoveReason.AFFINITY, vetoes=()), ("O1",), (Step("toggle_service", victim="owner"), Step("drain")),
        cause=MoveReason.PREEMPTION,
    ),
    "an idle agent's rest counts as the leader's absence": Planted(
        _patch(StoreCache, "contact_since_s", lambda cache, *agent: cache.liveness(*agent).fresh_since_s), ("I4",),
        idle_servers=(2,),
    ),
    "idle agents hide the leader's absence": Planted(
        _returns(HeartbeatArrivals, "_is_cut_off"), ("I4",), idle_servers=(6,)
    ),
    "a site stays idle when an edge is isolated": Planted(
        _patch(IdleCoordinator, "_wake", lambda _: None), ("I2",), idle_servers=(5,)
    ),
    "an idle leader does not answer": Planted(_returns(RollCall, "_answer"), ("I3",), idle_unhealthy=(1,)),
    "idle followers wait for a dead leader's lease": Planted(
        _returns(RollCall, "_may_need_leader"), ("I9",), idle_unhealthy=(6,)
    ),
    "an idle leader's rest counts as its absence": Planted(
        _returns(HeartbeatArrivals, "keep_contact"), ("I4",), idle_servers=(2,)
    ),
    "balance undoes affinity": Planted(
        _cause(MoveReason.BALANCE, vetoes=()), ("O1",), (Step("drain"),), cause=MoveReason.BALANCE
    ),
    "the first shard to arrive evens the load": Planted(
        _patch(balance, "arrival", lambda record: -move_epoch(record)), ("B1",), (LONE_POWER_CUT,), shards=True
    ),
    "the routes of forgotten shards stay": Planted(
        _patch(reconciler, "MAX_SPREAD", 1), ("S4",),
        (Step("store_cut", 0.0, "edge"), Step("unspread", 0.1), Step("edge_state_lost", 0.2)), shards=True,
    ),
    "a policy's gateway is chosen again on every pass": Planted(
        _wrapped(policy_core, "settle", _ranks_again), ("S6",), (Step("add_network_gateway"),), egress=True
    ),
    "standbys announce the egress SID like the owner": Planted(
        _patch(desired, "egress_epoch", lambda record, spec, _: record.epoch if spec.locator else 0), ("S6",),
        (Step("drain_all"),), egress=True,
    ),
    "a route is confirmed without its VRF": Planted(
        _wrapped(TenantEgress, "_verify", _confirms_blindly), ("report",),
        (Step("delete_vrf", 0.0, "node-1", duration_scale=3.0),), egress=True,
    ),
    "a policy deleted while its agent was down keeps its route": Planted(
        _returns(TenantEgress, "observe"), ("S4",),
        (Step("kill_compute_agent", 0.0, "node-1"), Step("toggle_policy", 0.1, "node-1")), egress=True,
    ),
    "a planned move names no former owner": _in_a_move(_NO_FORMER_OWNER, "K1"),
    "a missing count is taken for none": _in_a_move(_returns(finishing, "_full_count", Remaining("", 0, 0)), "K1"),
    "a new leader believes the old one's clock": _in_a_move(
        _wrapped(pool_core, "resume", _keeps_former_deadlines), "K1", Step("kill_orchestrator", 3.0, "leader")
    ),
    "a former owner stays one when it has the pool again": _in_a_move(
        _returns(finishing, "routed_gateway"), "S1", Step("drain", 4.0)
    ),
    "a former owner is not fenced": _in_a_move(_wrapped(kept_flows, "Stay", _unfenced), "S1"),
    "only the leader ends a former owner": _in_a_move(
        _returns(FlowKeeper, "_end"), "S1", Step("lose_the_leader_beyond_the_limit", 2.0)
    ),
    "a restarted edge agent forgets its former owners": _in_a_move(
        _patch(FlowKeeper, "setup", _forgets_holds), "K1", Step("kill_agent", 3.0, "edge")
    ),
    "every gateway has the same router": Planted(
        _both(_returns(links, "distinctive", {"any"}), _wrapped(links, "_same_router", _trusting_every_router)),
        ("H1", "H3"), homes=(0,),
    ),
    "an edge sees no outage of one house": Planted(_returns(SiteOutages, "set_lans"), ("H2",), homes=(0, 1)),
    "a congested line is looked up in another house": Planted(
        _wrapped(shared_outage.SharedOutage, "update", _looks_up_other_houses), ("bug",), homes=(9,)
    ),
    "a restarted agent waits for the session of a dead owner": Planted(
        _returns(BgpSessions, "_expect_sessions"), ("N1",), leaderless=(1,)
    ),
    "a rebooted edge waits for no session": Planted(
        _both(_patch(bgp, "FIRST_SESSION_S", 0), _patch(shared_outage, "COLD_GRACE_S", 0)), ("N2",),
        leaderless=(6,),
    ),
    "several edges wait for a leader for ever": Planted(
        _patch(PoolSpec, "may_diverge", property(lambda _: False)), ("N1",), edges=2, leaderless=(0,)
    ),
    "the leader's answer outlasts etcd": Planted(
        _patch(store_session, "ANSWER_VALID_S", float("inf")), ("N1",), edges=2, leaderless=(7,)
    ),
    "the leader does not answer an edge": Planted(_returns(EdgeAnswers, "_changes", ()), ("P6",), partitions=True),
    "an edge does not wait for the leader": Planted(
        _patch(fallback, "LEADER_WAIT_S", 0), ("P1", "P5", "P6"), partitions=True
    ),
    "translations outlive their rule": Planted(
        _returns_async(TenantEgress, "_delete_outdated"), ("S7",), (Step("replace_policy", 0.0, "node-1"),), egress=True
    ),
    "gateways do not tell a restored store its inner addresses": Planted(
        _returns(recovery, "inherited_claim"), ("S8",), (Step("unknown_node"),), egress=True
    ),
    "gateways do not learn of routes that await removal": Planted(
        _returns(egress, "_reserved"), ("S8",), (Step("unknown_node", victim="policy"),), egress=True
    ),
    "agents apply a backup's inner addresses": Planted(
        _returns(recovery.RestoreGate, "admits", True), ("S8",), (Step("reused_address", victim="gw-a"),),
        egress=True,
    ),
    "the leader trusts a backup's inner addresses": Planted(
        _returns(policy_view.PolicyView, "is_in_use", True), ("S8",), (Step("reused_address", victim="node-2"),),
        egress=True,
    ),
    "gateways serve a silent node's addresses from a backup": Planted(
        _patch(recovery, "without_unverified", lambda spec, _: spec), ("S8",),
        (Step("reused_address", victim="node-1 node-2"),), egress=True,
    ),
    "a restored store allocates where the lost one did": Planted(
        _returns(policy_view, "first_index", 0), ("S8",), (Step("unseen_address"),), egress=True
    ),
}  # fmt: skip
