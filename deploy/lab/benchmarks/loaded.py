"""`bgplb lab bench loaded`: power cuts under bulk TCP and thousands of new flows a second."""

import json
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import StrEnum
from statistics import median
from typing import Annotated, Any

import typer
from bgplb_lab import control, demo, observe, recorders, report
from bgplb_lab.addresses import SERVICE
from bgplb_lab.benchmarks import traffic
from bgplb_lab.benchmarks.traffic import Json
from bgplb_lab.checks import Check
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog
from bgplb_lab.faults.services import is_stopped
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.probes import PROBE_HOST, Prober, ProbeRun
from bgplb_lab.recorders import OwnerRecorder
from rich.table import Table

from orchestrator.cli.verify.reports import JsonOption, KeepOption, NewIdOption, print_progress

RATIO_TARGET, SURVIVAL_TARGET, RATE_TARGET = 1.2, 0.99, 0.95
BEFORE_S, AFTER_S = 5, 3
LONG_LIVED_RATE = 100
"""Connections per second that stay open. Each 10 ms of replication lag at the cut breaks one."""


class FlowKind(StrEnum):
    """What a short flow consists of; see `guest/flows.py`."""

    TCP = "tcp"
    UDP = "udp"
    HTTP = "http"


@dataclass(frozen=True)
class LoadedCut:
    """One power cut. The rates were measured before it, and `established` counts the connections open at that time."""

    floor_ms: float
    steered_ms: float
    outage_ms: float
    ratio: float
    flows_per_s: float
    bulk_mbit: float
    bulk_survived: bool
    established: int
    survived: int
    false_moves: int
    bfd_up: bool = True
    """Whether the load left the owner's BFD session up at the cut. If not, `floor_ms` is its mean detection time."""


def outage_ms(run: ProbeRun, t0_ns: int) -> float:
    """Return the time from the cut until the first probe was sent that got a reply.

    Counting lost probes would add those that full queues drop under this load, and those in flight at the cut.
    """
    answered = (sent for sent, arrived in zip(run.sent_ns, run.arrived_ns, strict=True) if arrived and sent > t0_ns)
    if (first_ns := next(answered, None)) is None:
        raise LabError("no probe was answered after the power cut")
    return round((first_ns - t0_ns) / 1e6, 1)


def rate_before(samples: Sequence[Sequence[int]], t0_ns: int) -> float:
    """Return the flows answered per second before the cut, from samples of [time in ns, flows so far]."""
    (first_ns, first), *_, (last_ns, last) = (each for each in samples if each[0] <= t0_ns)
    return round((last - first) / (last_ns - first_ns) * 1e9, 1)


def bulk_result(lab: Lab, service: str) -> tuple[float, bool]:
    """Wait for iperf3, and return its Mbit/s before the cut and whether the transfer carried on to its end."""
    control.wait_for("iperf3 to end", lambda: is_stopped(lab, PROBE_HOST, service), demo.READY_TIMEOUT_S, 0.2)
    text = (lab.log_folder(PROBE_HOST) / f"{service}.log").read_text(encoding="utf-8")
    result, _ = json.JSONDecoder().raw_decode(text, text.index("{"))
    rates = [interval["sum"]["bits_per_second"] / 1e6 for interval in result["intervals"]]
    return round(median(rates[:BEFORE_S] or [0]), 1), "error" not in result and any(rates[BEFORE_S + 1 :])


def cut_under_load(lab: Lab, number: int, kind: FlowKind, rate: int, bulk_mbit: int) -> LoadedCut:
    """Start the load, cut the power of gateway gw-a, and measure until the load ends."""
    owners, seconds = OwnerRecorder(lab), BEFORE_S + AFTER_S
    prober = Prober(lab, services={"4": SERVICE})
    port = traffic.IPERF_PORTS[number % len(traffic.IPERF_PORTS)]
    download = () if number % 2 == 0 else ("--reverse",)
    iperf = ("iperf3", "-c", SERVICE, "-p", port, "-t", seconds, "-b", f"{bulk_mbit}M", "--json", *download)
    argv = [str(arg) for arg in ("nice", "-n", traffic.LOAD_NICE, *iperf)]
    recorders.start_service(lab, PROBE_HOST, f"bulk-{number}", argv)
    flows = traffic.Flows(lab, f"flows-{number}", kind, rate, seconds, LONG_LIVED_RATE)
    time.sleep(BEFORE_S)
    t0_ns = catalog.inject(lab, "power-cut", demo.OWNER)
    time.sleep(AFTER_S)  # queries would distort the measurement
    flow_result, run, bulk = flows.result(), prober.stop(), bulk_result(lab, f"bulk-{number}")
    baseline_ns, changes = owners.watch.baseline_after(t0_ns), [t_ns for t_ns, _ in owners.route_changes()]
    owners.watch.stop()
    steered_ns = next((t_ns for t_ns in changes if t_ns > t0_ns), None)
    if steered_ns is None:
        raise LabError(f"run {number}: {'the load moved the pool before the cut' if changes else 'no failover'}")
    # A session that falls this soon after the cut had already missed packets.
    profile = lab.topology.profile
    baseline_ms = round(((baseline_ns or t0_ns) - t0_ns) / 1e6, 1)
    if not (bfd_up := baseline_ms >= profile.detection_ms - 1.5 * profile.interval_ms):
        baseline_ms = profile.detection_ms - profile.interval_ms / 2
    outage = outage_ms(run, t0_ns)
    survivals = [survived for established_ns, survived in flow_result["kept"] if established_ns < t0_ns]
    return LoadedCut(
        floor_ms=baseline_ms,
        steered_ms=round((steered_ns - t0_ns) / 1e6, 1),
        outage_ms=outage,
        ratio=round(outage / baseline_ms, 3),
        flows_per_s=rate_before(flow_result["answered"], t0_ns),
        bulk_mbit=bulk[0],
        bulk_survived=bulk[1],
        established=len(survivals),
        survived=sum(survivals),
        false_moves=len(changes) - 1,
        bfd_up=bfd_up,
    )


def bench(lab: Lab, runs: int, kind: FlowKind, rate: int, bulk_mbit: int, keep: bool = False) -> Json:
    """Measure `runs` power cuts under load, and return the JSON result. No run is discarded."""
    traffic.require_programs("iperf3", "nginx")
    cuts: list[LoadedCut] = []
    with demo.running_lab(lab, keep):
        demo.settle_at_owner(lab, "the bench cuts the power of this gateway")
        traffic.set_session_addresses(lab, True)
        for number in range(1, runs + 1):
            if cuts:
                catalog.heal(lab, "power-cut", demo.OWNER)
                demo.settle_at_owner(lab, "the bench cuts the power of this gateway")
                traffic.set_session_addresses(lab, True)
            cuts.append(cut := cut_under_load(lab, number, kind, rate, bulk_mbit))
            lab.log(
                f"run {number} of {runs}: outage {cut.outage_ms:.0f} ms, baseline {cut.floor_ms:.0f} ms, "
                f"ratio {cut.ratio:.3f}; {cut.survived} of {cut.established} connections survived; "
                f"{cut.flows_per_s:.0f} flows/s, {cut.bulk_mbit:.0f} Mbit/s"
            )
            observe.wait_settled(lab, demo.READY_TIMEOUT_S, with_standby=False)
    figures = {"runs": runs, "flows": kind.value, "rate": rate, "cuts": [asdict(cut) for cut in cuts]}
    return traffic.document("loaded", figures, checks(cuts, rate))


def checks(cuts: Sequence[LoadedCut], rate: int) -> list[Check]:
    """Judge the median outage, and the worst run of everything else."""
    ratio, reached = median(cut.ratio for cut in cuts), min(cut.flows_per_s for cut in cuts)
    survival = min(cut.survived / max(cut.established, 1) for cut in cuts)
    moves, transfers = sum(cut.false_moves for cut in cuts), sum(cut.bulk_survived for cut in cuts)
    return [
        Check("outage", ratio <= RATIO_TARGET, f"median {ratio:.3f} x BFD's time, target {RATIO_TARGET}"),
        Check("connections survive", survival >= SURVIVAL_TARGET, f"at least {survival:.1%}, target 99%"),
        Check("iperf3 survives", transfers == len(cuts), f"{transfers} of {len(cuts)} transfers, target all"),
        Check("false moves", moves == 0, f"{moves}, target 0"),
        Check("load was reached", reached >= RATE_TARGET * rate, f"at least {reached:.0f} of {rate} flows/s answered"),
    ]


def table(result: Mapping[str, Any]) -> Table:
    """Render the result of `bench`."""
    title = f"{result['runs']} power cuts under iperf3 and {result['rate']} new {result['flows'].upper()} flows/s"
    result_table = report.numeric_table(title, "figure", "least", "median", "most")
    columns = {
        "baseline (ms)": "floor_ms",
        "route moved (ms)": "steered_ms",
        "outage (ms)": "outage_ms",
        "outage / baseline": "ratio",
        "flows answered per second": "flows_per_s",
        "iperf3 (Mbit/s)": "bulk_mbit",
        "BFD was still up (1: yes)": "bfd_up",
        "established connections": "established",
        "survived": "survived",
    }
    for name, key in columns.items():
        values = [cut[key] for cut in result["cuts"]]
        result_table.add_row(name, *(f"{pick(values):.5g}" for pick in (min, median, max)))
    return result_table


def command(
    runs: Annotated[int, typer.Option("--runs", min=1, help="Number of power cuts.")] = 10,
    rate: Annotated[int, typer.Option("--flow-rate", min=1, max=10_000, help="New flows per second.")] = 5000,
    kind: Annotated[
        FlowKind, typer.Option("--flows", help="A flow is a TCP handshake and reset, a UDP echo, or an HTTP request.")
    ] = FlowKind.UDP,
    bulk: Annotated[int, typer.Option("--bulk", min=0, help="Limit of iperf3 in Mbit/s; 0 for none.")] = 0,
    json_file: JsonOption = None,
    lab_id: NewIdOption = None,
    keep: KeepOption = False,
) -> None:
    """Cut the owner's power under iperf3 and new flows, with session addresses and conntrack sync.

    iperf3 downloads and uploads in turn. Exits with 1 unless the median outage is within 1.2 x BFD's time, 99 % of the
    established connections survive each cut, and 95 % of the flow rate was answered before it.

    \b
    Example:
      bgplb lab bench loaded --runs 10 --json loaded.json
    """
    lab = Lab(lab_id or new_lab_id(), print_progress, traffic.topology())
    traffic.run_and_report(lambda: bench(lab, runs, kind, rate, bulk, keep), table, json_file)
