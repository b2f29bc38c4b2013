"""Connects running agents to their Prometheus collectors."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TypeVar

from prometheus_client.core import Metric

from dataplane.conntrack.control import Status
from dataplane.host.traffic import Traffic, traffic
from fsm.records import EdgePoolReport, EdgeReport, NodePoolReport, NodeReport
from orchestrator.agents.edge.controller import PoolSteering
from orchestrator.agents.metrics import (
    IN_A_PIECE,
    EdgeSource,
    LinkSource,
    NodeSource,
    Piece,
    edge_metrics,
    node_metrics,
)
from orchestrator.agents.node.controller import PoolAnswers
from orchestrator.agents.readings import TrafficReadings
from orchestrator.agents.runtime import Shell
from orchestrator.agents.telemetry.traffic import TrafficCounters
from orchestrator.agents.telemetry.tunnels import TunnelMonitor
from orchestrator.config.egress import TenantNetwork
from orchestrator.daemon.metric_families import Labels, in_batches
from orchestrator.store.records import decode

T = TypeVar("T")


def edge_metrics_of(steering: PoolSteering, counts: Mapping[str, int]) -> Callable[[], Iterable[Metric]]:
    """Return the metrics callback of an edge agent. `counts` maps each log event to how often it occurred."""
    agent = steering.shell
    return lambda: edge_metrics(
        EdgeSource(
            _link(agent),
            steering.readings(),
            _last_report(agent, EdgeReport),
            _pools(agent, EdgePoolReport),
            counts,
            _traffic(agent),
            next((duty.latest for duty in agent.duties if isinstance(duty, TunnelMonitor)), {}),
        )
    )


def gateway_metrics_of(
    answers: PoolAnswers, sharing: Callable[[], Status | None], tenants: Iterable[TenantNetwork]
) -> Callable[[], Iterable[Metric]]:
    """Return the metrics callback of a gateway or compute node."""
    agent = answers.shell

    def metrics() -> Iterable[Metric]:
        networks = {t.interface: (t.vpc, t.name) for t in tenants}  # attachments change at run time
        counts: dict[Labels, Traffic] = {networks[name]: counted for name, counted in traffic(networks).items()}
        report, pools = _last_report(agent, NodeReport), _pools(agent, NodePoolReport)
        readings = answers.readings()
        return node_metrics(NodeSource(_link(agent), report, pools, readings, sharing(), counts, _traffic(agent)))

    return metrics


def _traffic(agent: Shell) -> TrafficReadings:
    return next((duty.readings() for duty in agent.duties if isinstance(duty, TrafficCounters)), TrafficReadings())


def _link(agent: Shell) -> LinkSource:
    link, impairments = agent.link, agent.lacking()
    problems = len(impairments.split("; ")) if impairments else 0
    if link is None:
        return LinkSource(problems=problems)
    return LinkSource(link.silent_s(), bool(link.refusal), link.gate.gaps, problems)


def _last_report(agent: Shell, type_: type[T]) -> T | None:
    key = agent.keys.observed_base(agent.role, agent.name)
    data = agent.link.reports.last(key) if agent.link is not None else None
    return None if data is None else decode(data, type_, key)


def _pools(agent: Shell, type_: type[T]) -> Iterator[Piece[T]]:
    """Decode pool reports lazily, in batches. Yields one empty batch if there are no pools."""
    prefix = f"{agent.keys.observed_prefix(agent.role, agent.name)}pool/"
    found = sorted(agent.link.reports.below(prefix).items()) if agent.link is not None else []
    for some in in_batches(found, IN_A_PIECE):
        yield [(pool, decode(data, type_, prefix + pool)) for pool, data in some]
