"""Prometheus metrics that relay the agents' reports, for a Prometheus that reaches only the orchestrators."""

from collections.abc import Iterator

from prometheus_client.core import Metric

from fsm.health.gateway import HealthSnapshot, assess_gateway
from fsm.health.service_probe import probe_results
from fsm.records.service_probes import Doubt
from fsm.shards import pool_name
from fsm.types import Heartbeat, Probe, family_of
from orchestrator.process.metric_families import Labels, gauge
from orchestrator.store.cache import StoreCache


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
