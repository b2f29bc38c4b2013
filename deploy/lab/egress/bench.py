"""Benchmark of egress failovers and planned moves, compared with the detection time of BIRD and BFD alone."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from statistics import median
from typing import Any

import yaml
from bgplb_lab import configs, minimal, observe, standard, usermode
from bgplb_lab.checks import Check
from bgplb_lab.demo import OWNER
from bgplb_lab.egress import demo as egress
from bgplb_lab.egress import power_cut, tenants
from bgplb_lab.egress.demo import SETTLE_TIMEOUT_S
from bgplb_lab.egress.workload import CONNECTIONS, run_workload
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab, LogFn
from bgplb_lab.probes import INTERVAL_US
from bgplb_lab.report import median_table
from bgplb_lab.topology import Host, Profile, Topology
from rich.table import Table

SCHEMA = 1
MAX_RATIO = 1.15
"""Of the median outage to the baseline: egress makes no detour, and follows BFD."""
DRAIN_PROBES, MOVE_AT_PROBE = 10_000, 2_000
"""Probes sent around a planned move, and the probe at which the move is requested."""
LIGHT_LOAD = 5, 10_000
"""Connections per tenant and address, and microseconds between probes, for the guest kernel on real time."""
LIGHT_DATAGRAM_INTERVAL_S = 0.2
_SLOW_LEASE = {"ttl_ms": 15_000, "renew_every_ms": 5000, "heartbeat_every_ms": 1000, "stale_after_ms": 8000}
WATCHED_INTERVALS = 15
"""BFD intervals for which probes continue after a power cut: five times the detection time."""
RUN_TIMEOUT_S = 300.0
"""Wall-clock limit for one run on the guest kernel."""


def light_topology(profile: Profile) -> Topology:
    """Return an egress topology small enough for User-Mode Linux's single slow CPU to run in real time.

    It has two gateways and slow heartbeats. The daemons get no raised CPU priority, because one that is starting would
    starve the rest.
    """
    lab = minimal.single_replica(tenants.with_tenants(standard.topology(standard.Options(profile=profile))))
    return replace(lab, machines={name: _with_slow_lease(host) for name, host in lab.machines.items()})


def _with_slow_lease(host: Host) -> Host:
    files = dict(host.files)
    for path, text in host.files.items():
        if path.endswith(("-agent.yaml", "orchestrator.yaml")):
            files[path] = configs.to_yaml(yaml.safe_load(text) | {"lease": _SLOW_LEASE})
    services = tuple(replace(each, nice=0) if each.argv[0].endswith("bgplb") else each for each in host.services)
    return replace(host, files=files, services=services)


def bench(lab: Lab, log: LogFn, runs: int, light: bool = False) -> dict[str, Any]:
    """Measure `runs` planned moves and power cuts; with `light`, only power cuts under `LIGHT_LOAD`."""
    lab.up()
    observe.wait_settled(lab, 3 * SETTLE_TIMEOUT_S if light else SETTLE_TIMEOUT_S)
    log("the pool is active")
    connections, interval_us = LIGHT_LOAD if light else (CONNECTIONS, INTERVAL_US)
    results = []
    for number in range(1, runs + 1):
        if light:  # no planned move: the CLI takes too long to start there
            observe.wait_ready(lab, 3 * SETTLE_TIMEOUT_S)
            owner = str(observe.wait_settled(lab, SETTLE_TIMEOUT_S)["owner"])
            observe.wait_armed(lab, SETTLE_TIMEOUT_S, owner)
            results.append(_cut(lab, owner, connections, interval_us, LIGHT_DATAGRAM_INTERVAL_S))
        else:
            drained = _drain(lab)
            results.append(_cut(lab, OWNER, connections, interval_us) | drained)
        log(f"run {number} of {runs}: {summary(results[-1])}")
    setup = {"clock": usermode.clock(), "profile": str(lab.topology.profile), "interval_us": interval_us}
    judged = [asdict(check) for check in checks(results)]
    return {"schema": SCHEMA, "scenario": "bench egress", **setup, "runs": results, "checks": judged}


def checks(runs: Sequence[dict[str, Any]]) -> Iterator[Check]:
    """Judge the outages, the connections and, where the runs had one, the planned move."""
    ratio = median(run["ratio"] for run in runs)
    yield Check("median outage", ratio <= MAX_RATIO, f"{ratio:.2f} times the baseline, limit {MAX_RATIO}")
    broken = sum(run["connections"] - run[key] for run in runs for key in ("alive", "drain_alive") if key in run)
    yield Check("connections", not broken, f"{broken} broken")
    if lost := [run["drain_lost"] for run in runs if "drain_lost" in run]:
        yield Check("planned moves", not any(lost), f"{sum(lost)} probes lost")


def _drain(lab: Lab) -> dict[str, Any]:
    """Move the egress pool to gateway gw-a under tenant traffic, and count lost probes and surviving connections."""
    observe.wait_ready(lab, SETTLE_TIMEOUT_S)
    if str(observe.wait_settled(lab, SETTLE_TIMEOUT_S)["owner"]) == OWNER:
        other = next(name for name in lab.topology.gateways if name != OWNER)
        egress.move(lab, other)
        observe.wait_armed(lab, SETTLE_TIMEOUT_S, other)
    with run_workload(lab) as finish:
        prober = power_cut.start_prober(lab, DRAIN_PROBES)
        prober.wait_until(MOVE_AT_PROBE)
        egress.move(lab, OWNER)
        lost = prober.result().counts.lost
        work = finish("planned move", OWNER)
    observe.wait_armed(lab, SETTLE_TIMEOUT_S, OWNER)
    return {"drain_lost": lost, "drain_alive": work.alive, "connections": work.connections}


def _cut(
    lab: Lab, owner: str, connections: int, interval_us: int, datagram_interval_s: float | None = None
) -> dict[str, Any]:
    """Cut the serving gateway's power, measure the outage, and restore the power."""
    after_s = max(power_cut.AFTER_S, WATCHED_INTERVALS * lab.topology.profile.interval_ms / 1000)
    cut = power_cut.cut(
        lab,
        owner,
        connections=connections,
        interval_us=interval_us,
        after_s=after_s,
        datagram_interval_s=datagram_interval_s,
    )
    if not any(cut.run.arrived_ns[-10:]):
        raise LabError(f"tenants were still offline {after_s:g} s after {owner}'s power cut")
    faults.heal(lab, "power-cut", owner)
    return {
        "floor_ms": round(cut.baseline_ms, 1),
        "outage_ms": round(cut.outage_ms, 1),
        "ratio": round(cut.outage_ms / cut.baseline_ms, 3),
        "connections": cut.work.connections,
        "alive": cut.work.alive,
        "longest_ms": cut.work.longest_ms,
    }


def summary(run: dict[str, Any]) -> str:
    """Format the outage and surviving connections of one benchmark run as a progress line."""
    line = (
        f"outage {run['outage_ms']:.0f} ms, {run['ratio']:.2f} times the baseline, "
        f"{run['alive']} of {run['connections']} connections alive, longest answer {run['longest_ms']:.0f} ms"
    )
    if "drain_lost" in run:
        line += f"; planned move {run['drain_lost']} of {DRAIN_PROBES} probes lost, {run['drain_alive']} alive"
    return line


def table(document: dict[str, Any]) -> Table:
    """Render the egress benchmark's JSON result as a table of median and worst values."""
    runs = document["runs"]
    columns = {
        "baseline (ms)": "floor_ms",
        "outage (ms)": "outage_ms",
        "outage / baseline": "ratio",
        f"connections alive, of {runs[0]['connections']}": "alive",
        "longest answer (ms)": "longest_ms",
        f"planned move: probes lost, of {DRAIN_PROBES}": "drain_lost",
        "planned move: connections alive": "drain_alive",
    }
    interval_ms, clock = document.get("interval_us", INTERVAL_US) / 1000, document.get("clock", "clock unknown")
    title = f"tenants, {len(runs)} runs, a probe each {interval_ms:g} ms ({clock})"
    return median_table(title, {name: [run[key] for run in runs] for name, key in columns.items() if key in runs[0]})
