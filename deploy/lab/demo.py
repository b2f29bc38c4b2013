"""Runs the failover demo, which checks one gateway power cut in detail, and a benchmark that times many such cuts.

OWNER is the gateway that serves the pool at the start. A plan is a failover that the leader prepares in advance, for
the edge to carry out on its own. The BFD baseline is the time that BIRD and BFD alone need to withdraw a failed
gateway's route.
"""

import platform
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from bgplb_lab import checks, kubectl, observe, report, wireguard_go
from bgplb_lab.conditions import IDEAL, Conditions
from bgplb_lab.counting import ProbeStats
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog, control_plane
from bgplb_lab.faults.control_plane import Component, ControlPlaneOutage
from bgplb_lab.faults.services import processes_in
from bgplb_lab.lab import Lab, LogFn
from bgplb_lab.pauses import PauseRetrier
from bgplb_lab.probes import INTERVAL_US, Prober, ProbeRun, RouteWatch, RouteWatches
from bgplb_lab.topology import Role

from orchestrator.verify import picture

OWNER = "gw-a"
"""The gateway whose power is cut. It also announces the unmanaged prefix used to measure the BFD baseline."""
EDGE = "edge-1"
READY_TIMEOUT_S = 60.0
MOVE_TIMEOUT_S = 20.0
ADOPT_TIMEOUT_S = 40.0
"""Time for a restarted control plane to record the edge's failover; includes etcd and leader elections."""
BASELINE_PROBES = 1_000
BENCH_BASELINE_PROBES = 250
"""Probes before each benchmark cut. They only warm up the sender and are not checked."""
AFTER_PROBES = 250
"""Probes sent after a move, to catch delayed loss."""


class Interrupted(BaseException):
    """Raised on SIGTERM or SIGHUP so that, as with Ctrl-C, only the teardown still runs."""


def interrupt(signum: int, frame: object) -> None:
    """Signal handler that raises Interrupted."""
    raise Interrupted(signal.Signals(signum).name)


def tunnel_backend(lab: Lab) -> str | None:
    """Name the WireGuard implementation of the first edge with its version, or return None if it has no tunnel."""
    if (init := lab.pids().get(EDGE)) is None:
        return None
    if pids := processes_in(init, wireguard_go.NAME):
        return wireguard_go.version(pids[0])
    in_kernel = lab.run_on(EDGE, "ip", "link", "show", "type", "wireguard").strip()
    return f"the WireGuard of Linux {platform.release()}" if in_kernel else None


@contextmanager
def running_lab(lab: Lab, keep: bool = False) -> Iterator[None]:
    """Run a lab for the duration of the block and remove it afterwards, even on Ctrl-C, SIGTERM or SIGHUP.

    With `keep`, leave it running for inspection.
    """
    before = {signum: signal.signal(signum, interrupt) for signum in (signal.SIGTERM, signal.SIGHUP)}
    before[signal.SIGINT] = signal.getsignal(signal.SIGINT)
    try:
        try:
            lab.up()
            yield
            if backend := tunnel_backend(lab):
                lab.log(f"the tunnels ran on {backend}")
        except LabError:
            if not keep:
                lab.log("the run failed; use --keep to leave the lab running for inspection")
            raise
        finally:
            # A second Ctrl-C must not interrupt the teardown.
            for signum in before:
                signal.signal(signum, signal.SIG_IGN)
            if keep:
                lab.log(f"lab {lab.lab_id} is still running; `bgplb lab down --id {lab.lab_id}` removes it")
            elif lab.exists():
                lab.down()
                lab.log(f"lab {lab.lab_id} removed")
    finally:
        for signum, handler in before.items():
            signal.signal(signum, handler)


def request_move(lab: Lab, target: str, reason: str) -> None:
    """Request a planned move of the lab's pool to the gateway `target` with `bgplb pool move`."""
    args = ("pool", "move", lab.topology.pool, "--to", target, "--reason", reason)
    lab.run_on(lab.topology.orchestrators[0], lab.programs.bgplb, *args, timeout_s=MOVE_TIMEOUT_S)


def move_pool(lab: Lab, target: str, reason: str) -> None:
    """Request a planned move and wait until the pool is ActiveHealthy on `target`."""
    request_move(lab, target, reason)
    observe.wait_settled(lab, MOVE_TIMEOUT_S, target, with_standby=False)


def settle_at_owner(lab: Lab, reason: str) -> dict[str, Any]:
    """Move the pool to gateway gw-a if needed, wait until it is healthy with a standby, and return its state."""
    record = observe.wait_settled(lab, READY_TIMEOUT_S)
    if record["owner"] != OWNER:
        move_pool(lab, OWNER, reason)
    return observe.wait_settled(lab, MOVE_TIMEOUT_S, OWNER)


@dataclass(frozen=True)
class PowerCut:
    """Measurements of one power cut and the following recovery."""

    before: dict[str, Any]
    after: dict[str, Any]
    returned: dict[str, Any]
    run: ProbeRun
    t0_ns: int
    settled_ns: int
    power_on_ns: int
    ready_ns: int
    baseline_ms: float | None
    steered_ms: float | None
    steering: observe.Steering
    restarted_ns: int | None = None
    """When the stopped control-plane component was restarted, if there was one."""
    network: Conditions = IDEAL

    @property
    def affected_ns(self) -> int:
        """Send time of the first probe that may still have been in flight at the cut."""
        return self.t0_ns - int((self.run.late_after_ms + 10) * 1e6)

    @property
    def executed(self) -> int:
        """The number of failovers that the edge carried out without the leader, according to the pool's history."""
        return control_plane.count_edge_failovers(self.after, observe.last_seq(self.before))

    @property
    def adopted_s(self) -> float | None:
        """Seconds from restarting the control plane until it recorded the failover; None if it was never stopped."""
        return None if self.restarted_ns is None else (self.settled_ns - self.restarted_ns) / 1e9

    @property
    def target(self) -> str:
        """The gateway that owns the pool after the failover."""
        return str(self.after["owner"])

    def probes_between(self, begin_ns: int, end_ns: int) -> ProbeRun:
        """Return the part of the probe run that was scheduled between two timestamps."""

        def number(stamp_ns: int) -> int:
            return max(0, -(-(stamp_ns - self.run.start_ns) // (INTERVAL_US * 1000)))

        return self.run.subrange(number(begin_ns), number(end_ns))

    @property
    def pre_cut(self) -> ProbeStats:
        """Probe counts before the cut, excluding probes still in flight at the cut."""
        return self.probes_between(self.run.start_ns, self.affected_ns).counts

    @property
    def outage(self) -> ProbeStats:
        """Probe counts from just before the cut until power was restored."""
        return self.probes_between(self.affected_ns, self.power_on_ns).counts

    @property
    def recovery(self) -> ProbeStats:
        """Probe counts after power was restored."""
        return self.probes_between(self.power_on_ns, self.run.sent_ns[-1] + 1).counts

    @property
    def return_s(self) -> float:
        """Time from power-on until the gateway is a ready standby, including its boot."""
        return (self.ready_ns - self.power_on_ns) / 1e9


def cut_and_return(
    lab: Lab,
    watch: RouteWatch | RouteWatches,
    before: dict[str, Any],
    on_return: Callable[[], None],
    missing: ControlPlaneOutage | None = None,
    lead_probes: int = BASELINE_PROBES,
) -> PowerCut:
    """While probing, cut gateway gw-a's power, wait for the failover, restore power and wait for a ready standby.

    `lead_probes` probes are sent first. The control-plane component `missing` is stopped before the cut and restarted
    after the edge has failed over. `on_return` runs right after power-on. Raises LabError if a step times out.
    """
    missing = missing or ControlPlaneOutage()
    with Prober(lab) as prober:
        prober.wait_until(lead_probes + probes_per_rtt(lab))
        if missing.component is not None:
            missing.before_cut(lab)
            prober.wait_until(prober.current_seq() + control_plane.PROBES_BEFORE_CUT)
            missing.at_cut(lab)
        t0_ns = catalog.inject(lab, "power-cut", OWNER)
        # Queries would slow the orchestrators, so send none while the failover is being measured.
        detection = lab.topology.profile.detection_ms * 1000 // INTERVAL_US + probes_per_rtt(lab)
        prober.wait_until(prober.current_seq() + detection + AFTER_PROBES)
        missing.check_edge_failed_over(lab, other_gateway(lab, OWNER))
        restarted_ns = missing.end(lab)
        after = wait_for_move(lab, OWNER, MOVE_TIMEOUT_S if restarted_ns is None else ADOPT_TIMEOUT_S)
        settled_ns = time.monotonic_ns()
        steering = observe.steering(lab)
        prober.wait_until(prober.current_seq() + AFTER_PROBES)
        power_on_ns = time.monotonic_ns()
        catalog.heal(lab, "power-cut", OWNER)
        on_return()
        boot_s = checks.NODE_RETURN_LIMIT_S if lab.topology.kubelets else 0.0
        returned = observe.wait_settled(lab, boot_s + MOVE_TIMEOUT_S, str(after["owner"]))
        ready_ns = time.monotonic_ns()
        prober.wait_until(prober.current_seq() + AFTER_PROBES)
    run = prober.stop()
    baseline_ns = watch.baseline_after(t0_ns)
    steered = [watch.first_after(t0_ns, "new", 254, prefix) for prefix in lab.topology.prefixes]
    moved = [stamp for stamp in steered if stamp is not None]
    steered_ns = max(moved) if len(moved) == len(steered) else None
    return PowerCut(
        before,
        after,
        returned,
        run,
        t0_ns,
        settled_ns,
        power_on_ns,
        ready_ns,
        None if baseline_ns is None else round((baseline_ns - t0_ns) / 1e6, 3),
        None if steered_ns is None else round((steered_ns - t0_ns) / 1e6, 3),
        steering,
        restarted_ns,
        lab.topology.network,
    )


def probes_per_rtt(lab: Lab) -> int:
    """Number of probes that are sent during one round trip."""
    return lab.topology.network.rtt_ms * 1000 // INTERVAL_US


def other_gateway(lab: Lab, gateway: str) -> str:
    """Return the name of the lab's first gateway other than `gateway`."""
    return next(name for name in lab.topology.gateways if name != gateway)


def wait_for_move(lab: Lab, away_from: str, timeout_s: float = MOVE_TIMEOUT_S) -> dict[str, Any]:
    """Wait until the gateway other than `away_from` serves the pool, and return the pool's record."""
    return observe.wait_settled(lab, timeout_s, other_gateway(lab, away_from), with_standby=False)


@dataclass(frozen=True)
class Drain:
    """Probe counts of a planned move, and the probe numbers at which it was requested and completed."""

    counts: ProbeStats
    moved_first: int
    moved_last: int


def drain_back(lab: Lab, count: int, move_at: int) -> Drain:
    """Send `count` probes, move the pool back to gateway gw-a at probe `move_at`, and return the loss statistics."""
    prober = Prober(lab, count=count)
    prober.wait_until(move_at)
    first = prober.current_seq()
    move_pool(lab, OWNER, "drain back after the power cut")
    last = prober.current_seq()
    counts = prober.result().counts
    observe.wait_settled(lab, MOVE_TIMEOUT_S, OWNER)
    return Drain(counts, first, last)


def link_cut_and_return(lab: Lab) -> tuple[str, ...]:
    """Cut gateway OWNER's links, restore them after the failover, and list the routes and rules left over for it."""
    catalog.inject(lab, "link-cut", OWNER)
    target = wait_for_move(lab, OWNER)["owner"]
    catalog.heal(lab, "link-cut", OWNER)
    observe.wait_settled(lab, MOVE_TIMEOUT_S, str(target))
    return observe.leftovers_on(lab, OWNER, str(target))


@dataclass(frozen=True)
class DemoResult:
    """The demo's JSON result and SVG chart."""

    document: dict[str, Any]
    svg: str

    @property
    def ok(self) -> bool:
        """Whether all checks passed."""
        return all(check["ok"] for check in self.document["checks"])


def demo(lab: Lab, keep: bool = False) -> DemoResult:
    """Measure and check a power cut, the recovery, a planned move back and a link cut.

    Raises LabError if a step times out. The lab is always removed unless `keep` is set.
    """
    began = time.monotonic()
    log: LogFn = lambda line: lab.log(f"{time.monotonic() - began:5.1f} s  {line}")  # noqa: E731
    hosts = (*lab.topology.edges, *lab.topology.gateways)
    in_cluster = bool(lab.topology.with_role(Role.CONTROL_PLANE))
    with running_lab(lab, keep):
        given = kubectl.addresses(lab) if in_cluster else {}
        observe.add_foreign_objects(lab, hosts)
        foreign = observe.foreign_objects(lab, hosts)
        log("waiting for a healthy pool with a ready standby")
        before = settle_at_owner(lab, "the demo cuts the power of this gateway")
        watch = RouteWatches(lab)
        log(f"owner {OWNER}, standby {before['standby']}; probing for 2 s, then cutting the power of {OWNER}")
        cut = cut_and_return(lab, watch, before, lambda: observe.add_foreign_objects(lab, (OWNER,)))
        log(f"outage {cut.outage.outage_ms:.0f} ms, baseline {report.milliseconds(cut.baseline_ms)}; {OWNER} is back")
        if in_cluster:
            kubectl.wait_for_proxy(lab, OWNER)
        log(f"moving the pool back to {OWNER} during {checks.DRAIN_PROBES} probes")
        drain = drain_back(lab, checks.DRAIN_PROBES, checks.DRAIN_WINDOW[0] + 200)
        log(f"{drain.counts.lost} lost; cutting and restoring {OWNER}'s links")
        left = link_cut_and_return(lab)
        after = kubectl.addresses(lab) if in_cluster else {}
        measured = measurements_of(cut, drain, left, (foreign, observe.foreign_objects(lab, hosts)), (given, after))
        if lab.topology.kubelets:
            measured = replace(measured, return_limit_s=checks.NODE_RETURN_LIMIT_S)
    took_s = time.monotonic() - began
    document = report.demo_json(measured, checks.run_checks(measured), phases_of(cut), took_s)
    return DemoResult(document, picture.draw(chart_of(cut, lab.topology.services)))


def measurements_of(
    cut: PowerCut,
    drain: Drain,
    leftovers: tuple[str, ...],
    foreign: tuple[dict[str, str], dict[str, str]],
    service_ips: tuple[dict[str, str], dict[str, str]],
) -> checks.Measurements:
    """Combine the measurements of the demo's steps into the input of its pass/fail checks.

    `foreign` (third-party routes and rules) and `service_ips` (Service addresses) are snapshots, as (before, after).
    """
    return checks.Measurements(
        owner=OWNER,
        target=cut.target,
        states=observe.states_since(cut.after, observe.last_seq(cut.before)),
        epoch_before=int(cut.before["epoch"]),
        epoch_after=int(cut.after["epoch"]),
        after_cut=cut.steering,
        pre_cut=cut.pre_cut,
        outage=cut.outage,
        baseline_ms=cut.baseline_ms,
        return_s=cut.return_s,
        return_states=observe.states_since(cut.returned, observe.last_seq(cut.after)),
        return_probe=cut.recovery,
        drain=drain.counts,
        moved_first=drain.moved_first,
        moved_last=drain.moved_last,
        leftovers=leftovers,
        foreign_before=foreign[0],
        foreign_after=foreign[1],
        service_ips_before=service_ips[0],
        service_ips_after=service_ips[1],
        network=cut.network,
    )


def phases_of(cut: PowerCut) -> dict[str, float]:
    """Return the failover's phase durations in ms, plus `steered`: from power cut to the edge's last route update."""
    phases = observe.phases_since(cut.after, observe.last_seq(cut.before))
    return phases if cut.steered_ms is None else {**phases, "steered": cut.steered_ms}


def chart_of(cut: PowerCut, services: Mapping[str, str]) -> picture.Chart:
    """Return the chart data of a power cut: probe round-trip times and failover phases around the outage."""
    outage_ms = cut.outage.outage_ms
    one_way_ms = cut.network.rtt_ms / 2
    first_lost_ns = cut.t0_ns - int(one_way_ms * 1e6)
    window = cut.probes_between(first_lost_ns - 150_000_000, first_lost_ns + int((outage_ms + 250) * 1e6))
    points = [
        picture.Point((sent - cut.t0_ns) / 1e6, None if arrived is None else (arrived - sent) / 1e6)
        for sent, arrived in zip(window.sent_ns, window.arrived_ns, strict=True)
    ]
    bars = [("BFD detection (baseline)", 0.0, cut.baseline_ms)] if cut.baseline_ms is not None else []
    if one_way_ms and cut.baseline_ms is not None:
        bars = [("packets in flight", -one_way_ms, one_way_ms), ("BFD detection", one_way_ms, cut.baseline_ms)]
    if cut.baseline_ms is not None and cut.steered_ms is not None:
        bars.append(("route update on the edge", cut.baseline_ms, max(cut.baseline_ms, cut.steered_ms)))
    baseline = report.milliseconds(None if cut.baseline_ms is None else cut.network.bfd_ms(cut.baseline_ms))
    targets = " and ".join(services[version] for version in cut.run.arrived_by)
    return picture.Chart(
        title=f"{OWNER} loses power, {cut.target} takes over"
        + (f" ({cut.network.rtt_ms} ms RTT)" if one_way_ms else ""),
        subtitle=f"one probe every 2 ms to {targets}; outage {outage_ms:.0f} ms, of which {baseline}"
        " is what BIRD and BFD need",
        points=points,
        outage_ms=outage_ms,
        baseline_ms=cut.baseline_ms,
        phases=bars,
        marks={} if cut.steered_ms is None else {"route moved": cut.steered_ms},
        late_ms=cut.run.late_after_ms,
    )


def bench_failover(
    lab: Lab,
    runs: int,
    keep: bool = False,
    without: Component | None = None,
    load: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> dict[str, Any]:
    """Measure `runs` power cuts of one gateway, each followed by recovery and a planned move back.

    Raises LabError if a step times out or BFD's detection time cannot be measured; only `PauseRetrier` discards a run.
    `without` names a control-plane component to stop at each cut. The edge must then fail over by itself, and the
    pool's history must record that exactly once. Each cut and the gateway's return happen within `load`.
    """
    cuts: list[report.CutResult] = []
    site, repeats = lab.topology, PauseRetrier(lab.topology.profile, lab.log)
    with running_lab(lab, keep):
        for number in range(1, runs + 1):
            cuts.append(cut := repeats.run(partial(_bench_run, lab, without, load)))
            lab.log(
                f"run {number} of {runs}: outage {cut.outage_ms:.0f} ms, baseline {cut.baseline_ms:.1f} ms, "
                f"ratio {site.network.ratio(cut.outage_ms, cut.baseline_ms):.3f}; "
                f"{OWNER} ready again after {cut.return_s:.1f} s, {cut.drain_lost} lost in the move back"
            )
    document = report.bench_json(cuts, without, site.profile, site.network, bool(site.kubelets))
    return document | {"repeated": repeats.count}


def _bench_run(
    lab: Lab, without: Component | None, load: Callable[[], AbstractContextManager[object]]
) -> report.CutResult:
    """Measure one power cut, the gateway's return and a planned move back. It first undoes what a failed run left."""
    catalog.heal_all(lab, lab.log)
    settle_at_owner(lab, "the bench cuts the power of this gateway")
    watch = RouteWatches(lab)
    try:
        with load():
            before = observe.wait_armed(lab, MOVE_TIMEOUT_S, OWNER)
            started_ns = time.monotonic_ns()
            cut = cut_and_return(lab, watch, before, lambda: None, ControlPlaneOutage(without), BENCH_BASELINE_PROBES)
        if cut.baseline_ms is None:
            raise LabError(f"the edge never dropped the unmanaged prefix {lab.topology.unmanaged}")
        ControlPlaneOutage(without).check_adopted(cut.executed)
        drain = drain_back(lab, 2_500 + 8 * probes_per_rtt(lab), 500)
        return summarise_cut(cut, cut.baseline_ms, drain, watch.sessions_lost(started_ns, other_gateway(lab, OWNER)))
    finally:
        watch.stop()


def summarise_cut(cut: PowerCut, baseline_ms: float, drain: Drain, flaps: int) -> report.CutResult:
    """Summarize one benchmark run. `flaps`: BGP sessions lost with the healthy gateway."""
    outage = cut.outage
    return report.CutResult(
        baseline_ms=baseline_ms,
        outage_ms=outage.outage_ms,
        outage_by_family={version: counts.outage_ms for version, counts in outage.families.items()},
        lost=outage.lost,
        late=outage.late,
        sched_gap_ms=outage.sched_gap_ms,
        return_s=cut.return_s,
        return_lost=cut.recovery.lost,
        return_transitions=len(observe.states_since(cut.returned, observe.last_seq(cut.after))),
        drain_lost=drain.counts.lost,
        phases_ms=phases_of(cut),
        executed=cut.executed,
        adopted_s=cut.adopted_s,
        flaps=flaps,
    )
