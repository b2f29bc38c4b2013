"""Builds each pool's state machine input (`PoolView`) from the etcd cache, and finds the pools to reconcile."""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter

from fsm.health.availability import health_for_pool
from fsm.health.features import Requirements, gateways_for, requirements_of
from fsm.health.gateway import GatewayView
from fsm.health.service import with_edge_evidence
from fsm.keys import MachineId
from fsm.kinds import KINDS
from fsm.pool.table import MOVING
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePoolReport, PoolRecord, PoolSpec
from fsm.shards import MAX_SPREAD, pool_name, shard_name, shard_names
from fsm.types import Heartbeat, PoolState
from orchestrator.leader.backlog import Backlog, Deadlines, Priority
from orchestrator.leader.epochs import highest_reported, was_allocated
from orchestrator.leader.gateway_health import HealthTracker
from orchestrator.leader.placement import AffinityTracker, PlacementTracker, PoolTimers
from orchestrator.store.cache import Job, StoreCache, WorkItems
from orchestrator.store.rate_limit import RateLimiter

POOLS_PER_PASS = 200
"""The number of pools reconciled in one pass, shared among all groups."""
STALL_S = 1.0
"""A leader whose last pass, or last word from etcd, is older than this has observed nothing meanwhile."""


class ViewBuilder:
    """Tracks gateway health between reconcile passes, to find the pools that a change affects."""

    def __init__(self, cache: StoreCache, mirror_age_s: Callable[[float], float]) -> None:
        """Start with no gateway health. `mirror_age_s(now)` returns how long ago the etcd cache was last current."""
        self._cache, self._mirror_age_s = cache, mirror_age_s
        self._trackers: dict[str, dict[Requirements, HealthTracker]] = {}
        """Gateway health by group name and pool requirements."""
        self._edges: dict[str, tuple[Heartbeat, ...]] = {}
        self._rate_limit = RateLimiter()
        self._admitted: dict[tuple[MachineId, str, str], float] = {}
        """The last epoch or outage duration that passed the rate limit, by pool, edge and kind of value."""
        self.flapping: set[str] = set()
        """Otherwise usable gateways that the last pass excluded for flapping."""
        self.backlog = Backlog()
        """The pools that `next_batch` was given and has not returned yet."""
        self._deadlines = Deadlines(cache.timed, cache.pools)
        self._timers = PoolTimers(cache)
        self._affinities = AffinityTracker(cache, self._timers)
        self._shards = ShardTracker(cache, self._timers)
        self._placements = PlacementTracker(cache, self._timers)
        self._refreshed_s = 0.0
        self._synced_s = 0.0
        """When the store cache was last known to be current, as of the last pass."""

    def reset(self) -> None:
        """Reset the record of how long each gateway has been ready and reachable, when this replica becomes leader."""
        self._affinities = AffinityTracker(self._cache, self._timers)
        self._placements = PlacementTracker(self._cache, self._timers)
        self._timers.running.clear()
        for tracker in self._all_trackers():
            tracker.ready_since_s.clear()
            tracker.reachable_since_s.clear()

    def _all_trackers(self) -> Iterator[HealthTracker]:
        return (tracker for each in self._trackers.values() for tracker in each.values())

    def refresh_health(self, now: float) -> WorkItems:
        """Re-evaluate all gateways; returns the pools affected by changes since the last call.

        The result includes `Job.CONFIG` if the set of flapping gateways changed, so that the leader's status is
        rewritten. Heartbeats age only up to when the cache was last current, so an etcd outage does not make agents
        look stale.
        """
        self._synced_s = max(now - max(0.0, self._mirror_age_s(now)), 0.0)
        snapshot = self._cache.health_snapshot(self._synced_s)
        elapsed_s, self._refreshed_s = now - self._refreshed_s, now
        unobserved_s = elapsed_s if now - self._synced_s > STALL_S else elapsed_s - STALL_S
        if unobserved_s > 0:
            for tracker in self._all_trackers():
                tracker.skip(unobserved_s)
            for timer in self._timers.running.values():
                timer.skip(unobserved_s)
        affected: WorkItems = {*self._affinities.begin_pass()}
        before, self.flapping = self.flapping, set()
        self._trackers = {name: self._trackers.get(name, {}) for name in self._cache.groups()}
        for group in self._cache.groups().values():
            edges = tuple(snapshot.edges[e.name].heartbeat for e in group.edges)
            changed, self._edges[group.name] = edges != self._edges.get(group.name), edges
            for tracker in self._trackers[group.name].values():
                health_changed, reachability_changed = tracker.update(group, snapshot, now, now - self._synced_s)
                changed |= health_changed
                self.flapping |= tracker.flapping
                if reachability_changed:
                    affected |= self._cache.timed.keys()
            if changed:
                affected |= _machines(self._cache, {group.name})
        return affected if self.flapping == before else affected | {Job.CONFIG}

    def lasting_health(self) -> object | None:
        """Return a value that changes with any gateway's health, or None while the leader awaits news of one."""
        views = [view for tracker in self._all_trackers() for view in tracker.views.values()]
        if any(view.catching_up for view in views):
            return None
        return [(v.name, v.health, v.not_ready_codes, v.impairment_codes, v.down_at, v.unproven) for v in views]

    def _tracker_for(self, group: EdgeGatewaySpec, required: Requirements, now: float) -> HealthTracker:
        trackers = self._trackers.setdefault(group.name, {})
        if (tracker := trackers.get(required)) is None:
            tracker = trackers[required] = HealthTracker(required)
            tracker.update(group, self._cache.health_snapshot(self._synced_s), now)
        return tracker

    def due(self, now: float) -> set[MachineId]:
        """Return the pools whose state has timed out, or whose flap damping back-off ended since the last call."""
        return self._deadlines.due(now)

    def views(self, now: float, write_failed: bool, missing: Collection[MachineId]) -> PoolViews:
        """Return a lazy mapping from each pool to its `PoolView`. `missing` lists pools absent from the manifests."""
        stale, registered = self._cache.stale_counts(now)
        degraded = write_failed or (stale >= 2 and stale * 2 > registered)
        return PoolViews(self._cache, partial(self.view, now=now, degraded=degraded, missing=missing))

    def next_batch(self, machines: Collection[MachineId], periodic: Iterable[MachineId]) -> list[MachineId]:
        """Queue `machines` and, with the lowest priority, `periodic`; return the pools to reconcile next."""
        specs, groups = {type_: self._cache.specs_of(type_) for type_ in KINDS}, self._cache.groups()
        for machine in sorted(machines, key=attrgetter("name")):
            group = groups[specs[machine.type][machine.name].gateway_ref]
            self.backlog.add(machine, group.name, self._priority(machine, group))
        for machine in sorted(periodic, key=attrgetter("name")):
            self.backlog.add(machine, specs[machine.type][machine.name].gateway_ref, Priority.PERIODIC)
        return self.backlog.take(POOLS_PER_PASS)

    def _priority(self, machine: MachineId, group: EdgeGatewaySpec) -> Priority:
        if (record := self._cache.records[machine.type].get(machine.name)) is None:
            return Priority.CHANGED
        if self._moved_by_edge(machine, record, group):
            return Priority.MOVED
        if record.state == PoolState.PEER_UPDATED and record.epoch in record.plans_told:
            told = any(each.epoch >= record.epoch for each in self._cache.desired(machine).values())
            return Priority.CHANGED if told else Priority.RECORDED
        return Priority.CHANGED

    def _moved_by_edge(self, machine: MachineId, record: PoolRecord, group: EdgeGatewaySpec) -> bool:
        """Return whether an edge reports that it executed a plan whose target is not yet the pool's recorded owner."""
        follows_plan = record.state in MOVING and record.owner is not None and record.epoch in record.plans_told
        lowest = record.epoch if follows_plan else record.epoch + 1
        reports = (self._cache.pool_reports.get(("edge", edge.name, machine)) for edge in group.edges)
        return any(report is not None and report.epoch >= lowest for report in reports)

    def view(self, machine: MachineId, now: float, degraded: bool, missing: Collection[MachineId]) -> PoolView:
        """Collect one pool's spec, gateway health and agent reports. Raises KeyError for an unknown pool or group."""
        spec = self._cache.specs_of(machine.type)[machine.name]
        group = self._cache.groups()[spec.gateway_ref]
        edges = [edge.name for edge in group.edges]
        edge_reports = self._edge_reports(machine, edges, now)
        record = self._cache.records[machine.type].get(machine.name)
        owner = record.owner if record else None
        placement = self._placements.placement(spec, group, record, edge_reports.values(), self._synced_s)
        reported = placement.visible(self._cache.gateway_pool_reports(machine, group.gateways))
        reports = with_edge_evidence(reported, edge_reports.values(), owner)

        def health(required: Requirements) -> Mapping[str, GatewayView]:
            return health_for_pool(
                placement.narrow(self._tracker_for(group, required, now).views), spec, reports, group
            )

        required, gateways = gateways_for(requirements_of(spec), health, owner)
        tracker = self._tracker_for(group, required, now)
        view = KINDS[machine.type].view(
            now_s=now,
            spec=spec,
            group=group,
            gateways=gateways,
            edges={e: self._cache.liveness("edge", e, self._synced_s) for e in edges},
            edge_reports=edge_reports,
            node_reports=reports,
            commands=self._cache.edge_commands(machine, edges),
            ready_since_s=tracker.ready_since_s,
            reachable_since_s=tracker.reachable_since_s,
            control_plane_degraded=degraded,
            intent_missing=machine in missing,
            grace_s=self._deadlines.grace_s,
            placement=placement,
        )
        if failback := self._placements.failback(view, spec, group):
            view = replace(view, failback=failback)
        view = self._shards.extended(view, spec)
        if group.independent_edges:
            view = replace(view, in_contact_s=self._in_contact_s(group, now))
        if machine.type != "pool" or (affinity := self._affinities.affinity(spec)) is None:
            return view
        ready_s = self._affinities.ready_for_s(record, affinity, gateways, now) if record else 0.0
        return replace(view, affinity=affinity, affinity_ready_s=ready_s)

    def _in_contact_s(self, group: EdgeGatewaySpec, now: float) -> float:
        since_s = (self._cache.contact_since_s("node", name, self._synced_s) for name in group.gateways)
        return now - min((each for each in since_s if each is not None), default=now)

    def _edge_reports(self, machine: MachineId, edges: Sequence[str], now: float) -> dict[str, EdgePoolReport]:
        """Return each edge's report on a pool, omitting reports with epochs that were never allocated.

        If the pool has several edges, reported changes that would cause etcd writes are rate-limited.
        """
        reported = self._cache.edge_pool_reports(machine, edges)
        valid = {edge: report for edge, report in reported.items() if was_allocated(self._cache, report)}
        record = self._cache.records[machine.type].get(machine.name)
        if len(edges) == 1 or record is None:
            return valid
        limited = ((edge, self._rate_limited(record, edge, report, now)) for edge, report in valid.items())
        return {edge: report for edge, report in limited if report is not None}

    def _rate_limited(self, record: PoolRecord, edge: str, report: EdgePoolReport, now: float) -> EdgePoolReport | None:
        """Return an edge's pool report, rate-limited so that the edge cannot cause a flood of etcd writes.

        An epoch or revision ahead of the store causes new commands for all edges; over the rate limit, None is
        returned. An outage longer than the recorded one adds a history entry; over the limit, the outage is left out.
        """
        epoch, outage_ms = highest_reported(report), report.outage_estimate_ms or 0.0
        command = self._cache.edge_commands(record.id, [edge]).get(edge)
        is_ahead = epoch > record.epoch or (command is not None and report.revision > command[1])
        if is_ahead and not self._admit((record.id, edge, "number"), epoch, now):
            return None
        recorded_ms = record.last_move.get("outage_estimate_ms", 0.0)
        longer = isinstance(recorded_ms, float | int) and outage_ms > recorded_ms
        if longer and not self._admit((record.id, edge, "outage"), outage_ms, now):
            return replace(report, outage_estimate_ms=None)
        return report

    def _admit(self, key: tuple[MachineId, str, str], value: float, now: float) -> bool:
        """Accept and remember an edge's epoch or outage duration, if it is unchanged or within the rate limit."""
        if self._admitted.get(key) != value:
            if not self._rate_limit.allows(key, now):
                return False
            self._admitted[key] = value
        return True


def _machines(cache: StoreCache, groups: Container[str]) -> set[MachineId]:
    return {
        MachineId(type_, name)
        for type_ in KINDS
        for name, spec in cache.specs_of(type_).items()
        if spec.gateway_ref in groups
    }


class PoolViews(Mapping[MachineId, PoolView]):
    """Maps each pool with a known EdgeGateway to its state machine's input, a `PoolView`.

    Views are built on access, because a reconcile pass usually handles only a few pools.
    """

    def __init__(self, cache: StoreCache, view: Callable[[MachineId], PoolView]) -> None:
        self._cache, self._view = cache, view

    def __getitem__(self, machine: MachineId) -> PoolView:
        return self._view(machine)

    def __contains__(self, machine: object) -> bool:
        if not isinstance(machine, MachineId):
            return False
        spec = self._cache.specs_of(machine.type).get(machine.name)
        return spec is not None and spec.gateway_ref in self._cache.groups()

    def __iter__(self) -> Iterator[MachineId]:
        return iter(_machines(self._cache, self._cache.groups()))

    def __len__(self) -> int:
        return len(_machines(self._cache, self._cache.groups()))


class ShardTracker:
    """Adds to a shard's view what `fsm.pool.balance` needs to know about the rest of its pool.

    Remembers since when each gateway has been ready for each shard, which includes the pool's health check.
    """

    def __init__(self, cache: StoreCache, timers: PoolTimers | None) -> None:
        self._cache = cache
        self._timers = timers or PoolTimers(cache)

    def extended(self, view: PoolView, spec: PoolSpec) -> PoolView:
        if self._cache.shards_of([MachineId("pool", spec.name)]) and not spec.deleted:
            view = replace(view, departing=self._departing(spec))
        if spec.spread == 1:
            self._timers.stop(spec.name, "shard")
            return view
        names = (name for name, gateway in view.gateways.items() if gateway.ready)
        ready = self._timers.track(spec.name, "shard", names, view.now_s)
        records = self._cache.pools
        siblings = tuple(records[name] for name in shard_names(spec) if name != spec.name and name in records)
        return replace(view, siblings=siblings, ready_since_s=ready)

    def _departing(self, spec: PoolSpec) -> tuple[PoolRecord, ...]:
        """Their records are deleted in the pass that first gets here."""
        names = (shard_name(pool_name(spec.name), index) for index in range(spec.spread, MAX_SPREAD))
        return tuple(filter(None, map(self._cache.pools.get, names)))
