"""Connects running agents to their Prometheus collectors."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from prometheus_client.core import Metric

from dataplane.host.traffic import Traffic, traffic
from dataplane.sync.control import SyncStatus
from fsm.records import EdgePoolReport, EdgeReport, NodePoolReport, NodeReport
from fsm.records.telemetry import TunnelTelemetry
from orchestrator.agent.meter import TrafficReadings
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.egress import TenantNetwork
from orchestrator.monitor.metrics import (
    POOL_BATCH_SIZE,
    Batch,
    EdgeSnapshot,
    NodeSnapshot,
    StoreSessionStats,
    edge_metrics,
    node_metrics,
)
from orchestrator.monitor.telemetry.traffic import TrafficCounters
from orchestrator.process.exposition import Labels, in_batches
from orchestrator.store.schema.records import decode

if TYPE_CHECKING:  # an agent does not load the other role's controller
    from orchestrator.edge.controller import EdgePoolController
    from orchestrator.gateway.controller import GatewayPoolController


def edge_metrics_of(pools: EdgePoolController, counts: Mapping[str, int]) -> Callable[[], Iterable[Metric]]:
    """Return the metrics callback of an edge agent. `counts` maps each log event to how often it occurred."""
    runtime = pools.runtime

    def metrics() -> Iterable[Metric]:
        stats, tunnels = _store_session_stats(runtime), tunnel_telemetry(runtime)
        report, reports = _last_report(runtime, EdgeReport), _pools(runtime, EdgePoolReport)
        return edge_metrics(EdgeSnapshot(stats, pools.readings(), report, reports, counts, _traffic(runtime), tunnels))

    return metrics


def tunnel_telemetry(runtime: AgentRuntime) -> Mapping[str, TunnelTelemetry]:
    """Return the latest state of an edge's tunnels, or nothing on a gateway."""
    if runtime.role != "edge":
        return {}
    from orchestrator.monitor.telemetry.tunnels import TunnelMonitor  # only an edge has loaded it

    monitor = runtime.controller_of(TunnelMonitor)
    return monitor.latest if monitor else {}


def gateway_metrics_of(
    controller: GatewayPoolController, sync_status: Callable[[], SyncStatus | None], tenants: Iterable[TenantNetwork]
) -> Callable[[], Iterable[Metric]]:
    from orchestrator.egress.limits import TenantLimits  # an edge does not load them
    from orchestrator.egress.probes import PathProbes

    runtime = controller.runtime

    def metrics() -> Iterable[Metric]:
        networks = {t.interface: (t.vpc, t.name) for t in tenants}  # attachments change at run time
        counts: dict[Labels, Traffic] = {networks[name]: counted for name, counted in traffic(networks).items()}
        report, pools = _last_report(runtime, NodeReport), _pools(runtime, NodePoolReport)
        stats, readings = _store_session_stats(runtime), controller.readings()
        limits, probes = runtime.controller_of(TenantLimits), runtime.controller_of(PathProbes)
        usage = limits.usage() if limits else {}
        limited: dict[Labels, tuple[int, int]] = {
            (t.vpc, t.name): usage[t.table][:2] for t in tenants if t.table in usage
        }
        egress = limited, probes.results() if probes else ()
        return node_metrics(
            NodeSnapshot(stats, report, pools, readings, sync_status(), counts, _traffic(runtime), *egress)
        )

    return metrics


def _traffic(runtime: AgentRuntime) -> TrafficReadings:
    counters = runtime.controller_of(TrafficCounters)
    return counters.readings() if counters else TrafficReadings()


def _store_session_stats(runtime: AgentRuntime) -> StoreSessionStats:
    session, problems = runtime.store_session, len(runtime.problems.messages())
    if session is None:
        return StoreSessionStats(problems=problems)
    return StoreSessionStats(session.heartbeat_age_s(), bool(session.refusal), session.gate.stalls, problems)


def _last_report[T](runtime: AgentRuntime, type_: type[T]) -> T | None:
    key = runtime.keys.host_report(runtime.role, runtime.name)
    data = runtime.store_session.reports.latest(key) if runtime.store_session is not None else None
    return None if data is None else decode(data, type_, key)


def _pools[T](runtime: AgentRuntime, type_: type[T]) -> Iterator[Batch[T]]:
    """Decode pool reports lazily, in batches. Yields one empty batch if there are no pools."""
    prefix = f"{runtime.keys.observed_prefix(runtime.role, runtime.name)}pool/"
    found = sorted(runtime.store_session.reports.with_prefix(prefix).items()) if runtime.store_session else []
    for batch in in_batches(found, POOL_BATCH_SIZE):
        yield [(pool, decode(data, type_, prefix + pool)) for pool, data in batch]
