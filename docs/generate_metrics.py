"""Write docs/reference/metrics.md from the collectors themselves: `python docs/generate_metrics.py`."""

from collections.abc import Iterable
from pathlib import Path
from typing import cast

from prometheus_client import CollectorRegistry
from prometheus_client.core import Metric

from fsm.ports import Clock
from orchestrator.dns.machines import server_metrics
from orchestrator.leader.metrics import InstrumentedWriter, ReplicaSnapshot, replica_metrics, report_metrics
from orchestrator.monitor.clients.reporting import client_metrics
from orchestrator.monitor.metrics import EdgeSnapshot, NodeSnapshot, edge_metrics, node_metrics
from orchestrator.process.registry import common_metrics, conntrack_metrics
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys

FILE = Path(__file__).resolve().parent / "reference" / "metrics.md"

HEAD = """# Metrics

Generated from the collectors (`make docs`); do not edit.

Each daemon serves `/metrics`, `/healthz` and `/readyz` at the address `http.listen` of its configuration. `/healthz`
answers 200 while the process works; `/readyz` answers 503 while the daemon can't do its job, and names the reason.

Metrics of orchestrators show what the leader decided and what the agents report to etcd. Metrics of agents show the
state of their host, also while etcd is down.
"""


def families() -> dict[str, list[Metric]]:
    """Every family, by the daemon that has it."""
    registry = CollectorRegistry()
    InstrumentedWriter(cast("Store", None), Keys(), cast("Clock", None), registry)
    reports = report_metrics(StoreCache(Keys(), 0.0), 0.0)
    return {
        "Every daemon": list(common_metrics()),
        "Orchestrator": [*replica_metrics(ReplicaSnapshot()), *reports, *server_metrics(), *registry.collect()],
        "Edge agent": [*edge_metrics(EdgeSnapshot()), *conntrack_metrics(), *client_metrics(on_edge=True)],
        "Node agent": [*node_metrics(NodeSnapshot()), *conntrack_metrics(), *client_metrics(on_edge=False)],
    }


LABELS = {
    "bgplb_transitions": ("event", "to"),
    "bgplb_commits_failed": ("kind",),
    "bgplb_requests_answered": ("verb", "word"),
}
"""Labels of the counters, whose collected families do not list them."""


def generated() -> dict[Path, str]:
    """The generated file with the text that it must have."""
    sections = families()
    node_rows = {_row(metric) for metric in sections["Node agent"]}
    shared = [metric for metric in sections["Edge agent"] if _row(metric) in node_rows]
    names = {metric.name for metric in shared}
    sections["Both agents"] = shared
    for agent in ("Edge agent", "Node agent"):
        sections[agent] = [metric for metric in sections.pop(agent) if metric.name not in names]
    return {FILE: HEAD + "".join(_section(daemon, found) for daemon, found in sections.items())}


def _section(daemon: str, found: Iterable[Metric]) -> str:
    rows = "".join(_row(metric) for metric in found)
    return f"\n## {daemon}\n\n| name | type | labels | meaning |\n| --- | --- | --- | --- |\n{rows}"


def _row(metric: Metric) -> str:
    name = f"{metric.name}_total" if metric.type == "counter" else metric.name
    labels = getattr(metric, "_labelnames", ()) or LABELS.get(metric.name, ())
    shown = ", ".join(f"`{label}`" for label in labels)
    return f"| `{name}` | {metric.type} | {shown} | {metric.documentation} |\n"


def main() -> None:
    """Write it."""
    for path, text in generated().items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
