"""Benchmarks bgplb, keepalived and plain BIRD in turn against the BFD baseline.

The BFD baseline is the time that BIRD and BFD alone need to withdraw a failed gateway's route. OWNER is the gateway
that serves the pool at the start.
"""

import math
import os
import secrets
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from bgplb_lab import control, counting, report
from bgplb_lab.addresses import UDP_PORT
from bgplb_lab.benchmarks.rivals import EDGE_PORT, KEEPALIVED, READY_TIMEOUT_S, FailoverSystem, failover_systems
from bgplb_lab.checks import Check
from bgplb_lab.demo import EDGE, OWNER, other_gateway, running_lab
from bgplb_lab.errors import LabError, MissingPrerequisite
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab, LogFn
from bgplb_lab.pauses import PauseRetrier
from bgplb_lab.probes import PROBE_HOST, Prober, ProbeRun, RouteWatch
from bgplb_lab.topology import Profile
from rich.table import Table

from birdctl.render import SIGNAL_TABLE

SCHEMA, MAIN_TABLE = 1, 254
INTERVAL_US = 1000
PROBES_BEFORE, PROBES_AFTER = 500, 3000
"""Probes before and after a fault."""
RANDOM_DELAY_PROBES = 1000
"""Range of the random delay before a fault, in probes. It avoids a fixed phase to keepalived's 1 s LAN check."""
MOVE_PROBES, PROBES_AFTER_MOVE = 2000, 250
"""Minimum number of probes for a planned move, and the number sent after it completes."""
IDLE_S = 2.0
TARGET_RATIOS = {Profile.FAST: 0.5, Profile.WAN: 0.2, Profile.LAN: 1.5}
"""The most that bgplb's median outage may be of keepalived's, which has the same timers."""


@dataclass(frozen=True)
class RoundResult:
    """One system's results for a planned move, a cluster LAN failure and a power cut.

    `lan_ms`: the outage after the LAN failure, or None if it lasted until the LAN was restored. `sched_gap_ms`: the
    probe sender's longest stall during the power cut. `idle_per_s`: the packets on the edge's LAN without clients,
    including those of the baseline's BFD sessions.
    """

    outage_ms: float
    floor_ms: float
    sched_gap_ms: float
    lan_ms: float | None
    move_lost: int
    move_sent: int
    idle_per_s: float = 0.0


def rounds[T](each: Sequence[T], count: int) -> list[tuple[T, ...]]:
    """Return `count` orderings of `each`, rotated by one position per round: A B C, B C A, C A B."""
    return [(*each[first:], *each[:first]) for first in (number % len(each) for number in range(count))]


def bench(lab_id: str, log: LogFn, count: int, profile: Profile = Profile.FAST) -> dict[str, Any]:
    """Measure each failover system `count` times, always in a fresh lab, and return the JSON result.

    Raises MissingPrerequisite without keepalived, and LabError if a step times out.
    """
    if shutil.which(KEEPALIVED.argv[0], path=control.SERVICE_PATH) is None:
        raise MissingPrerequisite("keepalived is missing: `make bench-rivals` installs it without starting its service")
    load, systems, repeats = os.getloadavg()[0], failover_systems(profile), PauseRetrier(profile, log)
    measurements: dict[str, list[RoundResult]] = {system.name: [] for system in systems}
    for number, ordering in enumerate(rounds(systems, count), 1):
        for system in ordering:
            result = repeats.run(partial(_in_new_lab, lab_id, system))
            measurements[system.name].append(result)
            log(f"round {number} of {count}, {system.name}: {summary(result)}")
    checks = [asdict(outage_target(measurements["bgplb"], measurements["keepalived"], profile))]
    return document_of(measurements, load) | {"profile": profile.value, "repeated": repeats.count, "checks": checks}


def outage_target(ours: Sequence[RoundResult], keepalived: Sequence[RoundResult], profile: Profile) -> Check:
    ours_ms, theirs_ms = (counting.median([result.outage_ms for result in each]) for each in (ours, keepalived))
    detail = f"{ours_ms / theirs_ms:.2f} times keepalived's, target at most {TARGET_RATIOS[profile]}"
    return Check("median outage", ours_ms <= TARGET_RATIOS[profile] * theirs_ms, detail)


def _in_new_lab(lab_id: str, system: FailoverSystem) -> RoundResult:
    lab = Lab(lab_id, lambda line: None, system.topology)
    with running_lab(lab):
        return measure_system(lab, system)


def measure_system(lab: Lab, system: FailoverSystem) -> RoundResult:
    """Measure a planned move, a cluster LAN failure and a power cut, each starting with the pool on gateway gw-a."""
    reach = lab.programs.script("wait_reachable", str(UDP_PORT), str(READY_TIMEOUT_S), *lab.topology.services.values())
    system.ready(lab)
    lab.run_on(PROBE_HOST, *reach, timeout_s=2 * READY_TIMEOUT_S)
    idle_per_s = idle_packets_per_s(lab)
    moved = planned_move(lab, system)
    system.move(lab, OWNER)
    system.ready(lab)
    cut_off, _ = inject_while_probing(lab, "cluster-link-cut")
    catalog.heal(lab, "cluster-link-cut", OWNER)
    system.ready(lab)
    cut, baseline_ms = power_cut(lab)
    lan_ms = cut_off.counts.outage_ms if has_recovered(cut_off) else None
    gap_ms = round(cut.sched_gap_ms, 3)
    return RoundResult(cut.outage_ms, round(baseline_ms, 3), gap_ms, lan_ms, moved.lost, moved.sent, idle_per_s)


def idle_packets_per_s(lab: Lab) -> float:
    """Return the rate of packets that the edge sends to its LAN or receives there, which includes VRRP's multicast."""

    def packets() -> int:
        lines = Path(f"/proc/{lab.pid(EDGE)}/net/dev").read_text().splitlines()
        (counters,) = (line.split()[1:] for line in lines if line.split()[0] == f"{EDGE_PORT}:")
        return int(counters[1]) + int(counters[9])

    before = packets()
    time.sleep(IDLE_S)
    return (packets() - before) / IDLE_S


def planned_move(lab: Lab, system: FailoverSystem) -> counting.ProbeStats:
    """Move the pool to the standby gateway while sending UDP probes, and return their loss statistics."""
    prober = Prober(lab, interval_us=INTERVAL_US)
    prober.wait_until(PROBES_BEFORE)
    system.move(lab, other_gateway(lab, OWNER))
    prober.wait_until(max(MOVE_PROBES, prober.current_seq() + PROBES_AFTER_MOVE))
    return prober.stop().counts


def inject_while_probing(lab: Lab, fault: str) -> tuple[ProbeRun, int]:
    """Inject a fault on gateway gw-a while probing, without undoing it. Returns the probe run and the fault's time."""
    prober = Prober(lab, interval_us=INTERVAL_US)
    prober.wait_until(PROBES_BEFORE + secrets.randbelow(RANDOM_DELAY_PROBES))
    t0_ns = catalog.inject(lab, fault, OWNER)
    prober.wait_until(prober.current_seq() + PROBES_AFTER)
    return prober.stop(), t0_ns


def has_recovered(run: ProbeRun) -> bool:
    """Whether probes were being answered again at the end of the run."""
    return any(counting.answered_in_time(run.sent_ns, run.arrived_ns)[-PROBES_AFTER_MOVE:])


def power_cut(lab: Lab) -> tuple[counting.ProbeStats, float]:
    """Cut gateway gw-a's power; return probe loss and the ms that BIRD and BFD alone took to withdraw its route."""
    watch = RouteWatch(lab, EDGE)
    run, t0_ns = inject_while_probing(lab, "power-cut")
    if not has_recovered(run):
        raise LabError(f"no gateway had taken over {PROBES_AFTER * INTERVAL_US / 1e6:g} s after the power cut")
    # bgplb's BIRD exports to the signal table, the operator's BIRD to the main table.
    baselines = [watch.first_after(t0_ns, "del", table, lab.topology.unmanaged) for table in (SIGNAL_TABLE, MAIN_TABLE)]
    for baseline_ns in baselines:
        if baseline_ns is not None:
            return run.counts, (baseline_ns - t0_ns) / 1e6
    raise LabError(f"the edge never dropped the unmanaged prefix {lab.topology.unmanaged}")


def milliseconds(outage_ms: float | None) -> str:
    """Format an outage in ms, without the unit. None (no recovery) becomes "> N", N being the time observed."""
    return f"> {PROBES_AFTER * INTERVAL_US / 1000:.0f}" if outage_ms is None else f"{outage_ms:.0f}"


def summary(result: RoundResult) -> str:
    """Format one failover system's results of one round as a progress line."""
    return (
        f"outage {result.outage_ms:.0f} ms, baseline {result.floor_ms:.0f} ms; "
        f"cluster LAN lost: {milliseconds(result.lan_ms)} ms; "
        f"planned move: {result.move_lost} of {result.move_sent} lost"
    )


def document_of(done: Mapping[str, Sequence[RoundResult]], load: float) -> dict[str, Any]:
    """Return the benchmark's JSON result. `load` is the one-minute load average before the benchmark started."""
    return {
        "schema": SCHEMA,
        "bench": "rivals",
        "interval_ms": INTERVAL_US / 1000,
        "load_before": round(load, 2),
        "ways": {name: [asdict(result) for result in results] for name, results in done.items()},
    }


def table(document: Mapping[str, Any]) -> Table:
    """Render the comparison's JSON result as a table with one column per failover system."""
    by_system: Mapping[str, Sequence[Mapping[str, Any]]] = document["ways"]
    runs = len(next(iter(by_system.values())))
    found = report.numeric_table(f"runs: {runs}, load before: {document['load_before']:g}", "median, worst", *by_system)
    for name, key in {"power cut, outage (ms)": "outage_ms", "cluster LAN lost, outage (ms)": "lan_ms"}.items():
        found.add_row(name, *(outages([result[key] for result in results]) for results in by_system.values()))
    ratios = ([result["outage_ms"] / result["floor_ms"] for result in results] for results in by_system.values())
    found.add_row("power cut, outage / baseline", *(f"{counting.median(each):.2f}, {max(each):.2f}" for each in ratios))
    lost = ([result["move_lost"] for result in results] for results in by_system.values())
    found.add_row("planned move, probes lost", *(f"{counting.median(each):g}, {max(each)}" for each in lost))
    idle = ([result["idle_per_s"] for result in results] for results in by_system.values())
    found.add_row("idle packets a second", *(f"{counting.median(each):.0f}, {max(each):.0f}" for each in idle))
    return found


def outages(outages_ms: Sequence[float | None]) -> str:
    """Format the median and worst outage, treating None (no recovery) as infinite."""
    values = [math.inf if outage_ms is None else outage_ms for outage_ms in outages_ms]
    middle_and_worst = (counting.median(values), max(values))
    return ", ".join(milliseconds(None if value == math.inf else value) for value in middle_and_worst)
