"""Caches bgplb's etcd records in decoded form, updated from an etcd watch and from the leader's own writes."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import copy
from enum import StrEnum
from itertools import islice
from types import MappingProxyType
from typing import cast

from fsm.health.egress_paths import UNCONFIGURED, EgressFault, PathIndex
from fsm.health.gateway import HealthSnapshot, Liveness
from fsm.keys import (
    AgentKey,
    CounterKey,
    DesiredKey,
    HeartbeatKey,
    HistoryKey,
    Key,
    MachineId,
    MachineKey,
    MetaKey,
    ObservedKey,
    ReportKey,
    RequestKey,
    SpecKey,
)
from fsm.kinds import KINDS, machine_of
from fsm.overlap import PrefixIndex
from fsm.pool.effects import Write
from fsm.records import (
    AgentRecord,
    DeletedPool,
    EdgeGatewaySpec,
    EdgePool,
    EdgePoolReport,
    EdgeReport,
    EgressPolicySpec,
    EgressReport,
    EgressRoute,
    FailureDrill,
    GatewayDrain,
    GatewayEgress,
    Identity,
    LeaderStatus,
    NetworkGatewaySpec,
    NodePool,
    NodePoolReport,
    NodeReport,
    PoolRecord,
    PoolSpec,
    Request,
    StandbyAnswer,
    TunnelConfig,
)
from fsm.records.address_lists import PackedList
from fsm.records.claims import CLAIMS_KIND, ClaimBucket
from fsm.records.egress import NO_EGRESS, RECOVERY_KIND, EgressRecovery
from fsm.records.gateway_filters import GatewayFilter
from fsm.records.servers import PROBES_KIND, RECORD_TYPES, STATE_KIND, PortProbes, ServerMark, ServerRecord
from fsm.shards import pool_name, shard_index, shard_names
from fsm.types import Heartbeat
from orchestrator.migrations.releases import is_too_old
from orchestrator.store.identity.generation import Meta, read_meta
from orchestrator.store.port import Change
from orchestrator.store.rate_limit import RateLimiter
from orchestrator.store.schema.admission import admit
from orchestrator.store.schema.keys import (
    DELETED_POOL_KIND,
    DRAIN_KIND,
    EDGE_GATEWAY_KIND,
    EGRESS_POLICY_KIND,
    IDENTITY_KIND,
    LEADER_STATUS_KIND,
    NETWORK_GATEWAY_KIND,
    POOL_KIND,
    Keys,
)
from orchestrator.store.schema.records import RecordError
from orchestrator.store.session.arrivals import HeartbeatArrivals
from orchestrator.store.shards import ShardIndex, index_shards

ManifestSpec = PoolSpec | EdgeGatewaySpec | NetworkGatewaySpec | EgressPolicySpec
"""The specs that come from users' manifests."""

MAX_TOMBSTONES = 10_000


class Job(StrEnum):
    """Work of the leader other than reconciling one pool."""

    CONFIG = "bases"  # write specs from manifests, agents' tunnel configuration and the leader's status
    REQUESTS = "asked"  # answer operators' requests
    HEALTH = "look"  # re-evaluate the gateways, as every pass does
    ALL_POOLS = "every"
    PERIODIC = "periodic"  # reconcile all pools, but after those that have changed


WorkItems = set[MachineId | Job]
"""The state machines and jobs that a change makes due."""


class StoreCache:
    """Cache of the decoded records under the store prefix. Unreadable values are omitted and listed in `problems`."""

    def __init__(self, keys: Keys, stale_after_s: float) -> None:
        self._keys = keys
        self._heartbeats_prefix, self._histories_prefix = keys.heartbeats_prefix, keys.histories_prefix
        self.heartbeats = HeartbeatArrivals(stale_after_s)
        self.specs: dict[tuple[str, str], object] = {}
        self.records: defaultdict[str, dict[str, PoolRecord]] = defaultdict(dict)
        """State machine records by type and name."""
        self.timed: dict[MachineId, PoolRecord] = {}
        """The records with a deadline or back-off, indexed separately because they are scanned on every pass."""
        self.agents: dict[tuple[str, str], AgentRecord] = {}
        self.reports: dict[tuple[str, str], EdgeReport | NodeReport] = {}
        self.pool_reports: dict[tuple[str, str, MachineId], EdgePoolReport | NodePoolReport] = {}
        """Per-pool agent reports, by role, agent and state machine."""
        self.requests: dict[str, Request] = {}
        self.epoch_counter = 0
        """The last allocated epoch; 0 if there is none. The counter key may exist even then."""
        self.highest_recorded = 0
        """The highest epoch seen in any state machine record, including its failover plans."""
        self.highest_in_pool_reports = 0
        """The highest epoch seen in any edge's report on a pool, plausible or not."""
        self.revisions: dict[str, int] = {}
        self._deleted: dict[str, None] = {}
        """The deleted keys in `revisions`, oldest first."""
        self.problems: dict[str, str] = {}
        self._specs_by_kind: dict[str, Mapping[str, object]] = {}
        """Specs by kind and name, built on demand and invalidated when one of that kind changes."""
        self._shards: ShardIndex | None = None
        self._recorded_shards: set[str] = set()
        self.tunnel_configs: dict[DesiredKey, TunnelConfig] = {}
        """Each agent's tunnel and BGP configuration, per EdgeGateway."""
        self.egress: dict[DesiredKey, GatewayEgress | EgressRoute] = {}
        """Desired egress state of gateways and compute nodes."""
        self.meta = Meta("")
        """The store's identity; its generation is empty until it is known."""
        self.address_lists: dict[DesiredKey, PackedList] = {}
        self.gateway_filters: dict[DesiredKey, GatewayFilter] = {}
        self.drills: dict[DesiredKey, FailureDrill] = {}
        """Pending requests for gateways to simulate a failure."""
        self.standby_answers: dict[DesiredKey, StandbyAnswer] = {}
        self.attachments: dict[str, EgressReport] = {}
        """Tenant network attachments by compute node."""
        self._paths, self._paths_outdated = PathIndex({}), False
        self._desired: dict[MachineId, dict[tuple[str, str], EdgePool | NodePool]] = {}
        """Desired state by state machine, then by agent role and name."""
        self._prefix_index: PrefixIndex[MachineId] | None = None
        self._deferred: dict[str, Change] = {}
        self._rate_limit = RateLimiter()
        self._throttled: dict[AgentKey, Change] = {}
        """Registration changes delayed by the rate limit."""
        self._registered: dict[str, bytes | None] = {}
        """The last applied value of each registration key."""
        self._rejected_reports: set[tuple[str, str]] = set()
        """Agents whose report was rejected. They count as down, since no report would look like no faults."""
        self._leases: dict[str, int] = {}
        """The lease of each heartbeat, host report and pool report that has one."""
        self._lease_counts: dict[tuple[str, str], Counter[int]] = {}
        """For each agent, how many of those keys each lease holds."""

    # ---- updates ---------------------------------------------------------------------------------------------------

    def defer(self, changes: Iterable[Change], now_s: float) -> None:
        """Queue each etcd key's latest change until `catch_up`, so that a non-leader need not decode it yet.

        Heartbeats are applied immediately, because their arrival time matters. State transition history is not cached.
        """
        for change in changes:
            if change.key.startswith(self._heartbeats_prefix):
                self.apply((change,), now_s)
            elif not change.key.startswith(self._histories_prefix):
                self._deferred[change.key] = change

    @property
    def has_deferred(self) -> bool:
        return bool(self._deferred)

    @property
    def size(self) -> int:
        """Roughly how many keys there are, decoded or not, without histories."""
        return max(len(self.revisions) - len(self._deleted), len(self._deferred))

    @property
    def deferred(self) -> int:
        return len(self._deferred)

    def catch_up(self, now_s: float, limit: int | None = None) -> WorkItems:
        """Apply queued etcd changes to the cache, up to `limit` if given. Returns the work items to reconcile."""
        if limit is None or limit >= len(self._deferred):
            taken, self._deferred = self._deferred, {}
        else:
            taken = {key: self._deferred.pop(key) for key in list(islice(self._deferred, limit))}
        return self.apply(taken.values(), now_s)

    def apply(self, changes: Iterable[Change], now_s: float) -> WorkItems:
        """Apply etcd watch events to the cache. Returns the state machines and other work items to reconcile."""
        touched = self._late_registrations(now_s) if self._throttled else set()
        for change in changes:
            if change.key.startswith(self._histories_prefix):
                continue  # not cached: every entry has a new key, so `revisions` would grow without bound
            if change.mod_revision <= self.revisions.get(change.key, 0):
                continue  # our own commit, known already
            try:
                key = self._keys.parse(change.key)
            except ValueError:
                continue
            self._record_revision(change.key, change.mod_revision, deleted=change.value is None)
            if isinstance(key, ReportKey) or (isinstance(key, ObservedKey) and key.type in KINDS):
                self._track_lease((key.role, key.agent), change)
            if isinstance(key, HeartbeatKey):
                self._track_lease((key.role, key.name), change)
                self.heartbeats.record((key.role, key.name), change.value, now_s)
                continue
            if isinstance(key, AgentKey) and self._throttle(key, change, now_s):
                continue
            touched |= self._decode_and_store(key, change)
        return touched

    def _throttle(self, key: AgentKey, change: Change, now_s: float) -> bool:
        """Hold back an agent's registration update if it exceeds the rate limit; return True if so. Deletions pass."""
        self._throttled.pop(key, None)
        exempt = change.value is None or self._registered.get(change.key) == change.value
        if exempt or self._rate_limit.allows(key, now_s):
            self._registered[change.key] = change.value
            return False
        self._throttled[key] = change
        return True

    def _late_registrations(self, now_s: float) -> WorkItems:
        """Apply held-back agent registrations that the rate limit now allows. Returns the work items to reconcile."""
        due = [(key, change) for key, change in self._throttled.items() if self._rate_limit.allows(key, now_s)]
        touched: WorkItems = set()
        for key, change in due:
            del self._throttled[key]
            self._registered[change.key] = change.value
            touched |= self._decode_and_store(key, change)
        return touched

    def _track_lease(self, agent_id: tuple[str, str], change: Change) -> None:
        old, new = self._leases.get(change.key), change.lease or None
        if old != new:
            counts = Counter(self._lease_counts.get(agent_id))  # a copy, because snapshots share the value
            if old:
                counts[old] -= 1
            if new:
                counts[new] += 1
            _put(self._leases, change.key, new, set())
            _put(self._lease_counts, agent_id, +counts or None, set())

    def _decode_and_store(self, key: Key, change: Change) -> WorkItems:
        self.problems.pop(change.key, None)
        if isinstance(key, CounterKey):
            self._apply_counter(change)
            return set()
        if isinstance(key, MetaKey):
            with suppress(RecordError):  # `StoreIdentity` reports it
                self.meta = read_meta(change.value or b"", change.key)
            return {Job.CONFIG} if self.egress or self.attachments else set()
        value: object | None = None
        if change.value is not None:
            try:
                value = admit(key, change.key, change.value)
            except RecordError as error:
                self.problems[change.key] = str(error)
        if isinstance(key, ReportKey):
            refused = {(key.role, key.agent)} if change.key in self.problems else set()
            self._rejected_reports = (self._rejected_reports - {(key.role, key.agent)}) | refused
        return self._store(key, value)

    def _apply_counter(self, change: Change) -> None:
        """Cache the epoch counter from etcd. A corrupt value is reported, and blocks allocating new epochs."""
        try:
            self.epoch_counter = int(change.value or b"0")
        except ValueError:
            self.epoch_counter = 0
            hint = "delete it, and allocation resumes above the highest epoch in use"
            self.problems[change.key] = f"{change.key}: not a number, so no epoch can be allocated: {hint}"

    def _store(self, key: Key, value: object | None) -> WorkItems:
        match key:
            case SpecKey(kind, name):
                self._specs_by_kind.pop(kind, None)
                if kind in (LEADER_STATUS_KIND, CLAIMS_KIND) or kind in RECORD_TYPES:
                    return _put(self.specs, (kind, name), value, set())  # no pool depends on it
                if kind in (NETWORK_GATEWAY_KIND, EGRESS_POLICY_KIND, RECOVERY_KIND, DELETED_POOL_KIND):
                    return _put(self.specs, (kind, name), value, {Job.CONFIG})
                self._shards = None
                return _put(self.specs, (kind, name), value, {Job.CONFIG, machine_of(kind, name) or Job.ALL_POOLS})
            case CounterKey():
                self.epoch_counter = value if isinstance(value, int) else 0
            case AgentKey(role, name) if value is None and (role, name) not in self.agents:
                return set()  # never applied, because of the rate limit
            case AgentKey(role, name):
                return _put(self.agents, (role, name), value, _registration_work(self.agents.get((role, name)), value))
            case MachineKey(type_, name):
                machine = MachineId(type_, name)
                if isinstance(value, PoolRecord):
                    epochs = (value.epoch, *(plan.epoch for plan in value.plan))
                    self.highest_recorded = max(self.highest_recorded, *epochs)
                if type_ == "pool" and shard_index(name) and (value is None) == (name in self._recorded_shards):
                    self._shards, self._recorded_shards = None, self._recorded_shards ^ {name}
                timed = isinstance(value, PoolRecord) and (value.deadline_s is not None or value.backoff_ms)
                _put(self.timed, machine, value if timed else None, set())
                return _put(self.records[type_], name, value, {machine})
            case DesiredKey(type="group"):
                return _put(self.tunnel_configs, key, value, {Job.CONFIG})
            case DesiredKey(type="egress" | "tenant"):
                return _put(self.egress, key, value, {Job.CONFIG})
            case DesiredKey(type="list"):
                return _put(self.address_lists, key, value, {Job.CONFIG})
            case DesiredKey(type="filter"):
                return _put(self.gateway_filters, key, value, {Job.CONFIG})
            case DesiredKey(type="drill"):
                return _put(self.drills, key, value, {Job.CONFIG})
            case DesiredKey(type="standby"):
                return _put(self.standby_answers, key, value, set())
            case DesiredKey(role, agent, type_, name):
                machine = MachineId(type_, name)
                desired = self._desired.setdefault(machine, {})
                self._reindex(machine, desired.get((role, agent)), value)
                touched = _put(desired, (role, agent), value, {machine})
                if not desired:
                    del self._desired[machine]
                return touched
            case ReportKey(role, agent):
                same = _config_inputs(value) == _config_inputs(self.reports.get((role, agent)))
                return _put(self.reports, (role, agent), value, {Job.HEALTH} if same else {Job.HEALTH, Job.CONFIG})
            case ObservedKey(agent=agent, type="egress"):
                self._paths_outdated = True
                return _put(self.attachments, agent, value, {Job.CONFIG, Job.HEALTH})
            case ObservedKey(role, agent, type_, name):
                machine = MachineId(type_, name)
                if isinstance(value, EdgePoolReport):
                    reported = value.epoch, value.executed_plan or 0, value.needs_above
                    self.highest_in_pool_reports = max(self.highest_in_pool_reports, *reported)
                return _put(self.pool_reports, (role, agent, machine), value, {machine})
            case RequestKey(id_):
                return _put(self.requests, id_, value, {Job.REQUESTS})
        return set()

    def _reindex(self, machine: MachineId, before: object | None, after: object | None) -> None:
        """Update `prefix_index` for a changed desired state. Only the loss of a prefix forces a rebuild."""
        old, new = (value.prefixes if isinstance(value, EdgePool) else () for value in (before, after))
        if self._prefix_index is None or old == new:
            return
        if old:
            self._prefix_index = None
            return
        for prefix in new:
            self._prefix_index.add(prefix, machine)

    def apply_committed(self, writes: Iterable[Write], revision: int) -> WorkItems:
        """Cache the leader's own committed writes ahead of the etcd watch. Returns the work items to reconcile.

        Keys for which the watch has already delivered a later revision are skipped.
        """
        touched: WorkItems = set()
        for write in writes:
            if isinstance(write.key, HistoryKey):
                continue
            key = self._keys.path(write.key)
            if revision < self.revisions.get(key, 0):
                continue
            self._record_revision(key, revision, deleted=write.value is None)
            self.problems.pop(key, None)
            touched |= self._store(write.key, write.value)
        return touched

    def _record_revision(self, key: str, revision: int, *, deleted: bool) -> None:
        """Record an etcd key's latest revision. Old deletions are forgotten, as no earlier event can still arrive."""
        self.revisions[key] = revision
        self._deleted.pop(key, None)
        if deleted:
            self._deleted[key] = None
            if len(self._deleted) > MAX_TOMBSTONES:
                oldest = next(iter(self._deleted))
                del self._deleted[oldest], self.revisions[oldest]

    # ---- queries ---------------------------------------------------------------------------------------------------

    def mod_revision(self, key: str) -> int:
        """Return the revision for a `ModifiedAt` guard on `key`: 0 if the key is absent, whatever value it holds."""
        return 0 if key in self._deleted else self.revisions.get(key, 0)

    def snapshot(self) -> StoreCache:
        """Return a point-in-time copy that another thread can read safely. Only immutable values are shared."""
        clone = copy(self)
        vars(clone).update({name: copy(field) for name, field in vars(self).items() if isinstance(field, dict | set)})
        clone.heartbeats = self.heartbeats.snapshot()
        clone.records = defaultdict(dict, {type_: dict(records) for type_, records in self.records.items()})
        clone._desired = {machine: dict(desired) for machine, desired in self._desired.items()}  # noqa: SLF001
        clone._prefix_index, clone._rate_limit = None, RateLimiter()  # noqa: SLF001
        clone._paths = PathIndex(self.attachments, self._paths)  # noqa: SLF001
        return clone

    @property
    def pools(self) -> Mapping[str, PoolRecord]:
        """The cached failover state of each address pool, such as its active and standby gateway, by pool name."""
        return self.records["pool"]

    def pool_specs(self) -> Mapping[str, PoolSpec]:
        """Return the accepted EIPPool specs by name, including those being deleted."""
        return self._specs(POOL_KIND, PoolSpec)

    def specs_of(self, type_: str) -> Mapping[str, PoolSpec]:
        """Return the specs of a type in `fsm.kinds` by name, including shards and those being deleted."""
        if type_ == "pool":
            return self._shard_index().specs
        kind = KINDS.get(type_)
        return self._specs(kind.spec_kind, PoolSpec) if kind is not None else {}

    def _shard_index(self) -> ShardIndex:
        if self._shards is None:
            self._shards = index_shards(self.pool_specs(), self._recorded_shards, self.groups())
        return self._shards

    def shards_of(self, machines: Iterable[MachineId]) -> set[MachineId]:
        """Return all shards of the active-active pools that `machines` belong to."""
        index = self._shard_index().machines
        return {shard for each in machines for shard in index.get(pool_name(each.name), ())} if index else set()

    def shard_records(self, pool: str) -> list[PoolRecord]:
        """Return the records of a pool's shards by index, without surplus ones. An ordinary pool has one."""
        spec = self.specs_of("pool").get(pool)
        return [self.pools[name] for name in (shard_names(spec) if spec else [pool]) if name in self.pools]

    def deleted_pools(self) -> Mapping[str, DeletedPool]:
        """Return the tombstones of deleted pools, by the last segment of their etcd key."""
        return self._specs(DELETED_POOL_KIND, DeletedPool)

    def groups(self) -> Mapping[str, EdgeGatewaySpec]:
        """Return the accepted EdgeGateway specs by name, including those being deleted."""
        return self._specs(EDGE_GATEWAY_KIND, EdgeGatewaySpec)

    def route_mtu(self, group: EdgeGatewaySpec) -> int:
        """Return the MTU that the leader last published for the traffic of the group's pools."""
        configs = (self.tunnel_configs.get(DesiredKey("edge", edge.name, "group", group.name)) for edge in group.edges)
        return max((group.mtu, *(config.path_mtu for config in configs if config is not None)))

    def network_gateways(self) -> Mapping[str, NetworkGatewaySpec]:
        return self._specs(NETWORK_GATEWAY_KIND, NetworkGatewaySpec)

    def egress_policies(self) -> Mapping[str, EgressPolicySpec]:
        """Return the accepted NetworkEgressPolicy specs by NAMESPACE.NAME."""
        return self._specs(EGRESS_POLICY_KIND, EgressPolicySpec)

    def egress_recovery(self) -> EgressRecovery | None:
        """Return the record of the latest restore, or None if there was none. A new one inherits the held addresses."""
        stored, meta = next(iter(self._specs(RECOVERY_KIND, EgressRecovery).values()), None), self.meta
        if stored is None:
            return EgressRecovery(meta.generation) if meta.accepts or meta.restored_ms else None
        return stored if meta.generation in ("", stored.generation) else EgressRecovery(meta.generation, stored.held)

    def accepted_specs(self) -> Mapping[str, Mapping[str, ManifestSpec]]:
        """Return the specs accepted from manifests, by kind and name."""
        return {
            POOL_KIND: self.pool_specs(),
            EDGE_GATEWAY_KIND: self.groups(),
            NETWORK_GATEWAY_KIND: self.network_gateways(),
            EGRESS_POLICY_KIND: self.egress_policies(),
        }

    def drains(self) -> Mapping[str, GatewayDrain]:
        """Return the drain record of each gateway that an operator has drained, by gateway name."""
        return self._specs(DRAIN_KIND, GatewayDrain)

    def claim_buckets(self) -> Mapping[str, ClaimBucket]:
        return self._specs(CLAIMS_KIND, ClaimBucket)

    def server_records(self) -> Mapping[str, ServerRecord]:
        return self._specs(STATE_KIND, ServerRecord)

    def server_marks(self, kind: str) -> Mapping[str, ServerMark]:
        return self._specs(kind, ServerMark)

    def port_probes(self) -> Mapping[str, PortProbes]:
        """Return the results of each orchestrator's probes of the servers' public ports."""
        return self._specs(PROBES_KIND, PortProbes)

    def leader_status(self) -> LeaderStatus:
        return next(iter(self._specs(LEADER_STATUS_KIND, LeaderStatus).values()), LeaderStatus())

    def identities(self) -> dict[tuple[str, str], Identity]:
        """Return the saved public key and LAN address of every agent ever seen with a key, by role and name."""
        return {(s.role, s.name): s for s in self._specs(IDENTITY_KIND, Identity).values()}

    def _specs[V](self, kind: str, type_: type[V]) -> Mapping[str, V]:
        """Return the specs of one kind by name. The same read-only mapping is returned until one of them changes."""
        specs = self._specs_by_kind.get(kind)
        if specs is None:
            named = {n: spec for (k_, n), spec in self.specs.items() if k_ == kind and isinstance(spec, type_)}
            specs = self._specs_by_kind[kind] = MappingProxyType(named)
        return cast(Mapping[str, V], specs)

    def version_of(self, role: str, name: str) -> str:
        """Return the version with which a daemon is registered, or an agent last was; empty if that is not known."""
        known = self.agents.get((role, name)) or self.specs.get((IDENTITY_KIND, f"{role}.{name}"))
        return known.version if isinstance(known, AgentRecord | Identity) else ""

    def is_unsupported(self, role: str, name: str) -> bool:
        return is_too_old(self.version_of(role, name))

    def liveness(self, role: str, name: str, now_s: float) -> Liveness:
        """Return the age and state (fresh, stale or expired) of an agent's heartbeat, and its registration.

        `now_s` is the time at which the cache was last known to be in sync with etcd. An edge of an unsupported
        release counts as expired, so that no decision rests on it or waits for it.
        """
        agent_id = (role, name)
        record = self.agents.get(agent_id)
        if record is None or agent_id in self._rejected_reports:
            return Liveness(Heartbeat.EXPIRED, record=record)
        if role == "edge" and is_too_old(record.version):
            return Liveness(Heartbeat.EXPIRED, record=record)
        return self.heartbeats.liveness(agent_id, record, now_s)

    def contact_since_s(self, role: str, name: str, now_s: float) -> float | None:
        """Return since when an agent has been heard without a break, or None if it is not heard at `now_s`.

        An idle agent's rest is no break as long as other heartbeats arrive, such as this orchestrator's own.
        """
        if self.liveness(role, name, now_s).heartbeat is not Heartbeat.FRESH:
            return None
        return self.heartbeats.contact_since_s((role, name), now_s)

    def has_outdated_reports(self, role: str, name: str) -> bool:
        """Return whether an agent has restarted, and etcd still has keys under the lease of its previous process."""
        return len(self._lease_counts.get((role, name), ())) > 1

    def health_snapshot(self, now_s: float) -> HealthSnapshot:
        names: dict[str, set[str]] = {"edge": set(), "node": set()}
        for group in self.groups().values():
            names["edge"] |= {edge.name for edge in group.edges}
            names["node"] |= set(group.gateways)
        return HealthSnapshot(
            edges={name: self.liveness("edge", name, now_s) for name in names["edge"]},
            nodes={name: self.liveness("node", name, now_s) for name in names["node"]},
            edge_reports={n: r for (_, n), r in self.reports.items() if isinstance(r, EdgeReport)},
            node_reports={n: r for (_, n), r in self.reports.items() if isinstance(r, NodeReport)},
            drains=self.drains(),
            egress_faults=self._egress_faults(),
            unsupported=frozenset(name for name in names["node"] if self.is_unsupported("node", name)),
        )

    def _egress_faults(self) -> dict[str, EgressFault]:
        faults: dict[str, EgressFault] = {}
        if self._paths_outdated:
            self._paths, self._paths_outdated = PathIndex(self.attachments, self._paths), False
        for gateway in self.network_gateways().values():
            pool, record = self.pool_specs().get(gateway.pool), self.pools.get(gateway.pool)
            if pool is None or (group := self.groups().get(pool.gateway_ref)) is None:
                continue
            broken = self._paths.broken_gateways(gateway.name, record.owner if record else None)
            faults |= {name: fault for name, fault in broken if name in group.gateways}
            faults |= dict.fromkeys(filter(self._lacks_egress, group.gateways), UNCONFIGURED)
        return faults

    def _lacks_egress(self, gateway: str) -> bool:
        if (agent := self.agents.get(("node", gateway))) is not None:
            return NO_EGRESS in agent.capabilities
        identity = self.specs.get((IDENTITY_KIND, f"node.{gateway}"))
        return isinstance(identity, Identity) and identity.lacks_egress

    def stale_counts(self, now_s: float) -> tuple[int, int]:
        """Return the number of agents without a fresh heartbeat, and the number of registered agents."""
        states = [self.liveness(role, name, now_s).heartbeat for role, name in self.agents if role != "orchestrator"]
        return sum(state is not Heartbeat.FRESH for state in states), len(states)

    def desired(self, machine: MachineId) -> Mapping[tuple[str, str], EdgePool | NodePool]:
        """Return the desired state that the leader published to each agent for the pool `machine`, by (role, name)."""
        return self._desired.get(machine, {})

    def edge_commands(self, machine: MachineId, edges: Iterable[str]) -> dict[str, tuple[EdgePool, int]]:
        """Return the desired state published to each of `edges` for the pool `machine`, with its etcd revision."""
        desired = self.desired(machine)
        return {
            edge: (command, self.revisions.get(self._keys.desired("edge", edge, *machine), 0))
            for edge in edges
            if isinstance(command := desired.get(("edge", edge)), EdgePool)
        }

    def edge_pool_reports(self, machine: MachineId, edges: Iterable[str]) -> dict[str, EdgePoolReport]:
        reports = {edge: self.pool_reports.get(("edge", edge, machine)) for edge in edges}
        return {edge: report for edge, report in reports.items() if isinstance(report, EdgePoolReport)}

    def gateway_pool_reports(self, machine: MachineId, gateways: Iterable[str]) -> dict[str, NodePoolReport]:
        if shard_index(machine.name):
            machine = MachineId(machine.type, pool_name(machine.name))
        reports = {gateway: self.pool_reports.get(("node", gateway, machine)) for gateway in gateways}
        return {gateway: report for gateway, report in reports.items() if isinstance(report, NodePoolReport)}

    def prefix_index(self) -> PrefixIndex[MachineId]:
        """Return an index from each IP prefix in the edge routers' desired state to the pools that list it."""
        if self._prefix_index is None:
            prefixes: dict[str, set[MachineId]] = {}
            for machine, desired in self._desired.items():
                for value in desired.values():
                    for prefix in value.prefixes if isinstance(value, EdgePool) else ():
                        prefixes.setdefault(prefix, set()).add(machine)
            self._prefix_index = PrefixIndex(prefixes)
        return self._prefix_index


def _registration_work(old: AgentRecord | None, new: object) -> WorkItems:
    if old is None or not isinstance(new, AgentRecord) or _significant_fields(new) != _significant_fields(old):
        return {Job.CONFIG, Job.ALL_POOLS}
    return {Job.CONFIG} if new.certificate_ends_ms != old.certificate_ends_ms else set()  # for its Identity


def _significant_fields(agent: object | None) -> tuple[object, ...] | None:
    """Return the fields of an agent's registration whose change triggers reconciliation; None if unregistered."""
    if not isinstance(agent, AgentRecord):
        return None
    return agent.public_key, agent.lan_address, agent.incarnation, agent.version, NO_EGRESS in agent.capabilities


def _config_inputs(report: object | None) -> object:
    """Return the part of an agent's report on which specs or tunnel configs depend."""
    if isinstance(report, EdgeReport):
        return report.path_mtus or None
    return report.lan if isinstance(report, NodeReport) else None


def _put(into: dict, key: object, value: object | None, touched: WorkItems) -> WorkItems:  # type: ignore[type-arg]
    if value is None:
        into.pop(key, None)
    else:
        into[key] = value
    return touched
