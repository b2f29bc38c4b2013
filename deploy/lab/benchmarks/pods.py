"""Measures what drains, rolling updates, a broken overlay and pod replacement cost clients on real nodes."""

from collections.abc import Callable, Mapping
from dataclasses import asdict
from statistics import median
from typing import Any

from bgplb_lab import addresses, demo, report
from bgplb_lab.checks import Check
from bgplb_lab.lab import Lab
from bgplb_lab.pods import events
from bgplb_lab.pods.events import Disruption
from rich.table import Table

MAX_OVERLAY_OUTAGE_MS, MAX_LOCAL_OUTAGE_MS = 5000, 1000
"""The longest acceptable outages."""


def bench(lab: Lab, runs: int, keep: bool = False) -> dict[str, Any]:
    """Run the events, then uninstall, and return the JSON result. Raises LabError if a step times out.

    Drains and rolling updates are repeated `runs` times. The others run once, because flap damping delays repeats.
    """
    costs: dict[str, list[Disruption]] = {}

    def repeat(name: str, event: Callable[[Lab], Disruption], times: int = 1) -> list[Disruption]:
        for number in range(1, times + 1):
            costs.setdefault(name, []).append(cost := event(lab))
            lab.log(f"{name}, run {number} of {times}: {_summary([cost])}")
        return costs[name]

    with demo.running_lab(lab, keep):
        found = repeat("overlay cut", events.cut_overlay)
        checks = [Check("overlay cut", all(cost.outage_ms <= MAX_OVERLAY_OUTAGE_MS for cost in found), _summary(found))]
        events.enable_session_addresses(lab)
        found = repeat("drain", events.drain_owner, runs)
        checks.append(Check("drain", not any(cost.lost or cost.broken for cost in found), _summary(found)))
        found = repeat("rolling update", events.restart_gateways, runs)
        good = all(not cost.broken and cost.outage_ms < events.MAX_UPDATE_OUTAGE_MS for cost in found)
        checks.append(Check("rolling update", good, _summary(found)))
        events.use_local_policy(lab)
        found = repeat("Local pod replaced", events.replace_local_pod)
        source = events.sources(lab)[0]
        good = source == addresses.CLIENT and all(cost.outage_ms < MAX_LOCAL_OUTAGE_MS for cost in found)
        checks.append(Check("Local pod replaced", good, f"{_summary(found)}; the pod sees {source}"))
        left = events.uninstall(lab)
        checks.append(Check("uninstall", not left, "; ".join(left) or "nothing left"))
    return {
        "schema": report.SCHEMA,
        "bench": "pods",
        "kube_proxy": lab.topology.proxy_mode.value,
        "runs": runs,
        "events": {name: [asdict(cost) for cost in found] for name, found in costs.items()},
        "checks": [asdict(check) for check in checks],
    }


def _summary(costs: list[Disruption]) -> str:
    outages = [cost.outage_ms for cost in costs]
    return (
        f"{sum(cost.lost for cost in costs)} of {sum(cost.probes for cost in costs)} probes lost, "
        f"outage median {median(outages):.0f} ms, worst {max(outages):.0f} ms; "
        f"{sum(cost.broken for cost in costs)} of {sum(cost.connections for cost in costs)} connections broken; "
        f"steal time {sum(cost.stolen_ms for cost in costs) / 1000:.1f} s"
    )


def table(document: Mapping[str, Any]) -> Table:
    """Render the JSON result as a table."""
    result = Table("event", "", "result", title=f"real nodes, kube-proxy: {document['kube_proxy']}")
    for check in document["checks"]:
        result.add_row(check["name"], "ok" if check["ok"] else "FAILED", check["detail"])
    return result
