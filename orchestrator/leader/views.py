"""Builds each pool's state machine input (`PoolView`) from the etcd cache, and finds the pools to reconcile."""

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter

from fsm.availability import for_pool
from fsm.features import Needs, gateways_for, needs_of
from fsm.kinds import KINDS
from fsm.places import MachineId
from fsm.pool import MOVING
from fsm.pool_view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePoolReport, PoolRecord
from fsm.types import Heartbeat
from orchestrator.leader.backlog import Backlog, Priority
from orchestrator.leader.deadlines import Deadlines
from orchestrator.leader.epochs import named, was_given
from orchestrator.leader.gateway_health import GatewayHealth
from orchestrator.store.cache import Job, Knowledge, Touched
from orchestrator.store.rate_limit import Pace

A_TURN = 200
"""The number of pools reconciled in one pass, shared among all groups."""


class Lookout:
    """Tracks gateway health between reconcile passes, to find the pools that a change affects."""

    def __init__(self, knowledge: Knowledge, mirror_age_s: Callable[[float], float]) -> None:
        """Start with no gateway health. `mirror_age_s(now)` returns how long ago the etcd cache was last current."""
        self._cache, self._mirror_age_s = knowledge, mirror_age_s
        self._health: dict[str, dict[Needs, GatewayHealth]] = {}
        """Gateway health by group name and pool requirements."""
        self._edges: dict[str, tuple[Heartbeat, ...]] = {}
        self._rate_limit = Pace()
        self._admitted: dict[tuple[MachineId, str, str], float] = {}
        """The last epoch or outage duration that passed the rate limit, by pool, edge and kind of value."""
        self.restless: set[str] = set()
        """Otherwise usable gateways that the last pass excluded for flapping."""
        self.backlog = Backlog()
        """The pools that `first_of` was given and has not returned yet."""
        self._deadlines = Deadlines(knowledge.timed, knowledge.pools)
        self._seen_s = 0.0
        """When the store cache was last known to be current, as of the last pass."""

    def forget(self) -> None:
        """Reset the record of how long each gateway has been ready and reachable, when this replica becomes leader."""
        for of_group in self._health.values():
            for health in of_group.values():
                health.ready_since_s.clear()
                health.answering_since_s.clear()

    def look(self, now: float) -> Touched:
        """Re-evaluate all gateways; returns the pools affected by changes since the last call.

        The result includes `Job.CONFIG` if the set of flapping gateways changed, so that the leader's status is
        rewritten. Heartbeats age only up to when the cache was last current, so an etcd outage does not make agents
        look stale.
        """
        self._seen_s = max(now - max(0.0, self._mirror_age_s(now)), 0.0)
        world = self._cache.world(self._seen_s)
        affected: Touched = set()
        before, self.restless = self.restless, set()
        self._health = {name: self._health.get(name, {}) for name in self._cache.groups()}
        for group in self._cache.groups().values():
            edges = tuple(world.edges[e.name].heartbeat for e in group.edges)
            changed, self._edges[group.name] = edges != self._edges.get(group.name), edges
            for health in self._health[group.name].values():
                differs, answers_differ = health.update(group, world, now)
                changed |= differs
                self.restless |= health.restless
                if answers_differ:
                    affected |= self._cache.timed.keys()
            if changed:
                affected |= _machines(self._cache, {group.name})
        return affected if self.restless == before else affected | {Job.CONFIG}

    def _health_of(self, group: EdgeGatewaySpec, needs: Needs, now: float) -> GatewayHealth:
        of_group = self._health.setdefault(group.name, {})
        if (health := of_group.get(needs)) is None:
            health = of_group[needs] = GatewayHealth(needs)
            health.update(group, self._cache.world(self._seen_s), now)
        return health

    def due(self, now: float) -> set[MachineId]:
        """Return the pools whose state has timed out, or whose flap damping back-off ended since the last call."""
        return self._deadlines.due(now)

    def views(self, now: float, write_failed: bool, missing: Collection[MachineId]) -> "Views":
        """Return a lazy mapping from each pool to its `PoolView`. `missing` lists pools absent from the manifests."""
        stale, registered = self._cache.stale_share(now)
        trouble = write_failed or (stale >= 2 and stale * 2 > registered)
        return Views(self._cache, partial(self.view, now=now, trouble=trouble, missing=missing))

    def first_of(self, machines: Collection[MachineId], periodic: Iterable[MachineId] = ()) -> list[MachineId]:
        """Queue `machines` and, with the lowest priority, `periodic`; return the pools to reconcile next."""
        specs, groups = {type_: self._cache.specs_of(type_) for type_ in KINDS}, self._cache.groups()
        for machine in sorted(machines, key=attrgetter("name")):
            group = groups[specs[machine.type][machine.name].gateway_ref]
            self.backlog.add(machine, group.name, Priority.MOVED if self._moved(machine, group) else Priority.CHANGED)
        for machine in sorted(periodic, key=attrgetter("name")):
            self.backlog.add(machine, specs[machine.type][machine.name].gateway_ref, Priority.PERIODIC)
        return self.backlog.take(A_TURN)

    def _moved(self, machine: MachineId, group: EdgeGatewaySpec) -> bool:
        """Return whether an edge reports that it executed a plan whose target is not yet the pool's recorded owner."""
        record = self._cache.records[machine.type].get(machine.name)
        if record is None:
            return False
        follows_plan = record.state in MOVING and record.owner is not None and record.epoch in record.plans_told
        lowest = record.epoch if follows_plan else record.epoch + 1
        reports = (self._cache.told_of.get(("edge", edge.name, machine)) for edge in group.edges)
        return any(report is not None and report.epoch >= lowest for report in reports)

    def view(self, machine: MachineId, now: float, trouble: bool, missing: Collection[MachineId]) -> PoolView:
        """Collect one pool's spec, gateway health and agent reports. Raises KeyError for an unknown pool or group."""
        spec = self._cache.specs_of(machine.type)[machine.name]
        group = self._cache.groups()[spec.gateway_ref]
        edges = [edge.name for edge in group.edges]
        reports = self._cache.said_by_gateways(machine, group.gateways)
        record = self._cache.records[machine.type].get(machine.name)
        needs, gateways = gateways_for(
            needs_of(spec),
            lambda needs: for_pool(self._health_of(group, needs, now).views, spec, reports),
            record.owner if record else None,
        )
        health = self._health_of(group, needs, now)
        return KINDS[machine.type].view(
            now_s=now,
            spec=spec,
            group=group,
            gateways=gateways,
            edges={e: self._cache.sight("edge", e, self._seen_s) for e in edges},
            edge_reports=self._edge_reports(machine, edges, now),
            node_reports=reports,
            orders=self._cache.orders(machine, edges),
            ready_since_s=health.ready_since_s,
            answering_since_s=health.answering_since_s,
            control_trouble=trouble,
            intent_missing=machine in missing,
            grace_s=self._deadlines.grace_s,
        )

    def _edge_reports(self, machine: MachineId, edges: Sequence[str], now: float) -> dict[str, EdgePoolReport]:
        """Return each edge's report on a pool, omitting reports with epochs that were never allocated.

        If the pool has several edges, reported changes that would cause etcd writes are rate-limited.
        """
        reported = self._cache.said_by_edges(machine, edges)
        valid = {edge: report for edge, report in reported.items() if was_given(self._cache, report)}
        record = self._cache.records[machine.type].get(machine.name)
        if len(edges) == 1 or record is None:
            return valid
        limited = ((edge, self._rate_limited(record, edge, report, now)) for edge, report in valid.items())
        return {edge: report for edge, report in limited if report is not None}

    def _rate_limited(self, record: PoolRecord, edge: str, report: EdgePoolReport, now: float) -> EdgePoolReport | None:
        """Return an edge's pool report, rate-limited so that the edge cannot cause a flood of etcd writes.

        An epoch higher than that of the pool's `record` causes new commands for all edges; over the rate limit, None is
        returned. An outage longer than the recorded one adds a history entry; over the limit, the outage is left out.
        """
        epoch, outage_ms = named(report), report.outage_estimate_ms or 0.0
        if epoch > record.epoch and not self._admit((record.id, edge, "number"), epoch, now):
            return None
        known_ms = record.last_move.get("outage_estimate_ms", 0.0)
        longer = isinstance(known_ms, float | int) and outage_ms > known_ms
        if longer and not self._admit((record.id, edge, "outage"), outage_ms, now):
            return replace(report, outage_estimate_ms=None)
        return report

    def _admit(self, key: tuple[MachineId, str, str], value: float, now: float) -> bool:
        """Return whether to accept an epoch or outage duration from an edge: it is unchanged or within the rate limit.

        An accepted `value` is remembered under `key`, which is (pool, edge, kind of value).
        """
        if self._admitted.get(key) != value:
            if not self._rate_limit.allows(key, now):
                return False
            self._admitted[key] = value
        return True


def _machines(known: Knowledge, groups: Container[str]) -> set[MachineId]:
    """Return the state machine IDs of the pools that belong to the EdgeGateways named in `groups`."""
    return {
        MachineId(type_, name)
        for type_ in KINDS
        for name, spec in known.specs_of(type_).items()
        if spec.gateway_ref in groups
    }


class Views(Mapping[MachineId, PoolView]):
    """Maps each pool with a known EdgeGateway to its state machine's input, a `PoolView`.

    Views are built on access, because a reconcile pass usually handles only a few pools.
    """

    def __init__(self, known: Knowledge, view: Callable[[MachineId], PoolView]) -> None:
        self._cache, self._view = known, view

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
