"""Prometheus metrics of an orchestrator, leader or follower: its commits, its view of the store and agents' reports.

The reports are relayed for a Prometheus that reaches only the orchestrators.
"""

from collections import Counter as Counted
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.core import Metric

from fsm.egress.table import PolicyState
from fsm.health.gateway import HealthSnapshot, assess_gateway
from fsm.health.served import availability_of, doubt_about, overall_state, placed_shards
from fsm.health.service_probe import probe_results
from fsm.pool.effects import Committed, Outcome
from fsm.pool.finishing import remaining_connections
from fsm.ports import Clock
from fsm.records import EdgePoolReport, HistoryEntry, PoolRecord, Request
from fsm.records.backends import ON_BACKUP
from fsm.records.service_probes import Doubt
from fsm.shards import pool_name, shard_index
from fsm.types import Heartbeat, PoolState, Probe, family_of
from orchestrator.leader.transactions import Batch, TransactionWriter
from orchestrator.process.exposition import Labels, counter, gauge, in_batches
from orchestrator.status.optional import SERVICE_OFF
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Guard, Store
from orchestrator.store.schema.keys import Keys

CHUNK_SIZE = 50
"""Pools per chunk of metrics, so that a scrape of thousands of pools does not block the leader."""
COMMIT_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)


class InstrumentedWriter(TransactionWriter):
    """Commits the leader's writes to etcd, with metrics on latency, failures, transitions and answered requests."""

    def __init__(self, store: Store, keys: Keys, clock: Clock, registry: CollectorRegistry) -> None:
        super().__init__(store, keys)
        self._time = clock
        self._commit_s = Histogram(
            "bgplb_commit_seconds",
            "Duration of the leader's etcd transactions",
            buckets=COMMIT_BUCKETS_S,
            registry=registry,
        )
        count = partial(Counter, registry=registry)
        text = "State changes of pools that this orchestrator committed"
        self._transitions = count("bgplb_transitions", text, ("event", "to"))
        self._failed = count("bgplb_commits_failed", "Failed etcd transactions of the leader, by kind", ("kind",))
        text = "Operators' requests that this orchestrator answered"
        self._answered = count("bgplb_requests_answered", text, ("verb", "word"))

    async def commit(self, batches: Sequence[Batch], guard: Guard, counter_revision: int) -> tuple[Outcome, ...]:
        started_s = self._time.now()
        outcomes = await super().commit(batches, guard, counter_revision)
        self._commit_s.observe(self._time.now() - started_s)
        failed = next((outcome for outcome in outcomes if not isinstance(outcome, Committed)), None)
        if failed is not None:
            self._failed.labels(failed.kind).inc()
            return outcomes
        for write in (write for batch in batches for write in batch.writes):
            match write.value:
                case HistoryEntry(event=event, to_state=state):
                    self._transitions.labels(event, state).inc()
                case Request(verb=verb, accepted=accepted):
                    self._answered.labels(verb, "accepted" if accepted else "refused").inc()
        return outcomes


@dataclass(frozen=True, slots=True)
class ReplicaSnapshot:
    """The replica state that `replica_metrics` exports. `store_age_s` is None before the first read of etcd."""

    is_leader: bool = False
    takeovers: int = 0
    store_age_s: float | None = None
    refused: bool = False
    repairs: int = 0
    reloads: int = 0
    epoch: int = 0
    requests_waiting: int = 0
    problems: int = 0
    wall_ms: Callable[[], int] = lambda: 0
    pools: Mapping[str, PoolRecord] = field(default_factory=dict)
    tenants: Sequence[tuple[str, ...]] = ()
    """(inner address, policy, VPC, attachment, node) for each tenant."""
    policy_states: Mapping[str, int] = field(default_factory=dict)
    confirmed_gateways: Collection[str] = ()
    """The gateways that are observed to work."""
    optional_pools: Collection[str] = ()
    edge_reports: Callable[[PoolRecord], Collection[EdgePoolReport]] = lambda _: ()


def replica_metrics(source: ReplicaSnapshot) -> Iterator[Metric]:
    """Yield this orchestrator's Prometheus metrics on leadership, etcd, pools and egress, in a fixed order."""
    yield gauge("leader", "1 if this orchestrator believes that it is the leader", value=source.is_leader)
    yield gauge("store_age_seconds", "Age of this orchestrator's copy of etcd", value=source.store_age_s)
    text = "1 while this daemon refuses etcd because it was restored, emptied or replaced"
    yield gauge("store_refused", text, value=source.refused)
    yield counter("takeovers", "Times this orchestrator took over from a silent leader", value=source.takeovers)
    yield counter("mirror_repairs", "Times a missed etcd event was found and repaired", value=source.repairs)
    yield counter("mirror_reloads", "Full reloads of the etcd cache, at startup or for a repair", value=source.reloads)
    yield gauge("epoch", "Newest epoch in etcd; epochs order the decisions about a pool", value=source.epoch)
    yield gauge("requests_waiting", "Operators' requests without an answer", value=source.requests_waiting)
    text = "Problems with manifests or with data in etcd; 'bgplb status' names them"
    yield gauge("problems", text, value=source.problems)
    yield from _pools(source)
    records = (source.pools[name] for name in source.optional_pools if name in source.pools)
    off = [((each.name,), 1) for each in records if any((x.type, x.reason) in SERVICE_OFF for x in each.conditions)]
    yield gauge("pool_off", "1 while the service of an optional pool is off", ("pool",), off)
    states = [((str(state),), source.policy_states.get(state, 0)) for state in PolicyState]
    yield gauge("egress_policies", "Number of egress policies in each state", ("state",), states)
    text = "Always 1; the labels name the tenant of each inner address in bgplb_tenant_connections"
    for tenants in in_batches(source.tenants, CHUNK_SIZE):
        samples = [(labels, 1) for labels in tenants]
        yield gauge("tenant_info", text, ("inner", "policy", "vpc", "attachment", "node"), samples)


class _Pool(NamedTuple):
    """A pool's own record, those of its shards that have clients, and their worst state."""

    record: PoolRecord
    shards: Sequence[PoolRecord]
    state: str


def _whole_pools(records: Mapping[str, PoolRecord]) -> Iterator[tuple[str, _Pool]]:
    others: dict[str, list[PoolRecord]] = {}
    for record in placed_shards(each for name, each in records.items() if shard_index(name)):
        others.setdefault(pool_name(record.name), []).append(record)
    for name, record in sorted(records.items()):
        if not shard_index(name):
            shards = [record, *others.get(name, ())]
            yield (
                name,
                _Pool(record, shards, overall_state([x.state for x in shards]) if name in others else record.state),
            )


def _pools(source: ReplicaSnapshot) -> Iterator[Metric]:
    whole = list(_whole_pools(source.pools))
    counts = Counted(pool.state for _, pool in whole)
    states = [*map(str, PoolState), *sorted(counts.keys() - set(PoolState))]
    yield gauge("pools", "Number of pools in each state", ("state",), [((state,), counts[state]) for state in states])
    for pools in in_batches(whole, CHUNK_SIZE):
        yield from _pool_metrics(pools, source.wall_ms(), source.confirmed_gateways)
        yield from _shard_metrics(pools, source.confirmed_gateways)
        yield from _former_owner_metrics(pools, source.edge_reports)


def _pool_metrics(pools: Sequence[tuple[str, _Pool]], wall_ms: int, confirmed: Collection[str]) -> Iterator[Metric]:
    states = [((name, pool.state), 1) for name, pool in pools]
    yield gauge("pool_state", "1 for the current state of a pool", ("pool", "state"), states)
    since = ((name, max(each.since_ms for each in pool.shards if each.state == pool.state)) for name, pool in pools)
    ages = [((name,), max(0, wall_ms - since_ms) / 1000) for name, since_ms in since]
    yield gauge("pool_state_age_seconds", "Time since the pool entered its current state", ("pool",), ages)
    epochs = [((name,), pool.record.epoch) for name, pool in pools]
    yield gauge("pool_epoch", "Epoch of the pool's last change of owner", ("pool",), epochs)
    text = "1 for the gateway that should carry the pool, as the leader decided"
    yield gauge("pool_owner", text, ("pool", "gateway"), [((n, p.record.owner), 1) for n, p in pools if p.record.owner])
    types = {(name, each.type) for name, pool in pools for shard in pool.shards for each in shard.conditions}
    conditions = [(labels, 1) for labels in sorted(types)]
    yield gauge("pool_condition", "1 for each condition of the pool that is true", ("pool", "type"), conditions)
    backends = ((name, [x.backends.state for x in p.shards if x.backends and x.backends.state]) for name, p in pools)
    on_backup = [((name,), any(each in ON_BACKUP for each in found)) for name, found in backends if found]
    text = "1 while a pool's new connections go to its backup backend; absent if it has none"
    yield gauge("pool_on_backup_backend", text, ("pool",), on_backup)
    live = [(name, pool.shards) for name, pool in pools if pool.state != PoolState.TERMINATING]
    causes = {(name, each.reason) for name, shards in live for each in map(availability_of, shards) if not each.served}
    unserved = [(labels, 1) for labels in sorted(causes)]
    yield gauge("pool_unserved", "1 while a pool is not served; `type` is the cause", ("pool", "type"), unserved)
    served = [((name,), all(_is_served(each, confirmed) for each in shards)) for name, shards in live]
    yield gauge("pool_served", "1 if live reports show that a pool is served; 0 if not, or unknown", ("pool",), served)


def _shard_metrics(pools: Sequence[tuple[str, _Pool]], confirmed: Collection[str]) -> Iterator[Metric]:
    shards = [
        ((name, str(shard_index(x.name))), x) for name, pool in pools if len(pool.shards) > 1 for x in pool.shards
    ]
    owners = [((*labels, each.owner), 1) for labels, each in shards if each.owner]
    text = "1 for the gateway that should carry a shard of an active-active pool"
    yield gauge("shard_owner", text, ("pool", "shard", "gateway"), owners)
    served = [(labels, _is_served(each, confirmed)) for labels, each in shards]
    yield gauge("shard_served", "1 if live reports show that a shard is served", ("pool", "shard"), served)


def _former_owner_metrics(
    pools: Sequence[tuple[str, _Pool]], reports: Callable[[PoolRecord], Collection[EdgePoolReport]]
) -> Iterator[Metric]:
    counts, ends_s = Counted[tuple[str, ...]](), dict[tuple[str, ...], float]()
    for name, shard in ((name, shard) for name, pool in pools for shard in pool.shards):
        for former in shard.finishing:
            labels = name, former.gateway
            counts[labels] += remaining_connections(former, reports(shard)) or 0
            ends_s[labels] = max(ends_s.get(labels, 0), former.ends_ms / 1000)
    text = "Connections that a former owner of the pool still answers after a planned move"
    yield gauge("pool_remaining_connections", text, ("pool", "gateway"), counts.items())
    text = "Unix time at which a former owner's remaining connections are reset"
    yield gauge("pool_remaining_until_seconds", text, ("pool", "gateway"), ends_s.items())


def _is_served(record: PoolRecord, confirmed: Collection[str]) -> bool:
    return availability_of(record).served and not doubt_about(record, record.owner in confirmed)


def report_metrics(cache: StoreCache, now_s: float) -> list[Metric]:
    """Return what the agents report. While etcd is out of reach, pass an empty `cache`: old reports prove nothing.

    The cache is read at once, because it changes while a scrape is rendered.
    """
    snapshot = cache.health_snapshot(now_s)
    edges = [name for name, each in snapshot.edges.items() if each.heartbeat is Heartbeat.FRESH]
    views = [assess_gateway(name, group, snapshot) for group in cache.groups().values() for name in group.gateways]
    refusing = [agent for agent, record in cache.agents.items() if record.refuses and record.role != "orchestrator"]
    return [
        gauge("edges_heard", "Edges whose agent reports; 0 while this orchestrator lacks etcd", value=len(edges)),
        gauge(
            "gateway_health",
            "1 for the health of a gateway according to the edges; suspect means that only its agent is silent",
            ("gateway", "health"),
            [((view.name, str(view.health)), 1) for view in views],
        ),
        gauge(
            "gateway_drained",
            "1 while a gateway is drained or its Node is cordoned",
            ("gateway",),
            [((view.name,), view.drained) for view in views],
        ),
        gauge(
            "pool_unreachable",
            "1 while an edge sends a pool's traffic to a gateway that fails its probes; needs no leader",
            ("pool", "edge", "gateway"),
            [(labels, 1) for labels in sorted(set(_unreachable_pools(cache, snapshot, edges)))],
        ),
        gauge(
            "service_down",
            "1 while a Kubernetes Service of a pool that is not optional has NoEndpoints, or gives NoAnswer",
            ("pool", "service", "reason"),
            [(labels, 1) for labels in sorted(set(_down_services(cache, edges)))],
        ),
        gauge(
            "agent_refuses_store",
            "1 for each agent that refuses etcd because it was restored, emptied or replaced",
            ("role", "agent"),
            [(labels, 1) for labels in sorted(refusing)],
        ),
    ]


def _unreachable_pools(cache: StoreCache, snapshot: HealthSnapshot, edges: list[str]) -> Iterator[Labels]:
    failing = {
        (edge, gateway): observation
        for edge, report in snapshot.edge_reports.items()
        for gateway, observation in report.gateways.items()
        if edge in edges and observation.probe == Probe.FAILING
    }
    for record in cache.pools.values() if failing else ():
        for edge, report in cache.edge_pool_reports(record.id, edges).items():
            owner = report.owner or ""
            observation = failing.get((edge, owner))
            if observation and observation.for_family(family_of(record.addresses)).probe == Probe.FAILING:
                yield pool_name(record.name), edge, owner


def _down_services(cache: StoreCache, edges: list[str]) -> Iterator[Labels]:
    for name, spec in cache.pool_specs().items():
        record = cache.pools.get(name)
        if record is None or spec.optional or spec.services is None or not spec.services.watched:
            continue
        results = probe_results(record.owner or "", edges, cache.edge_pool_reports(record.id, edges)).values()
        for target in spec.services.watched:
            if any(target.label in each.answering for each in results):
                continue
            if target.doubt == Doubt.NO_ENDPOINTS:
                yield name, target.service, "NoEndpoints"
            elif any(target.label in each.silent for each in results):
                yield name, target.service, "NoAnswer"
