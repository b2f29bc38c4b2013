"""Measures and plots a power cut of the egress gateway under tenant traffic."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from bgplb_lab import observe, usermode
from bgplb_lab.egress.tenants import LOCATOR, ROUTER_NAME, SERVER, SERVER_IPV6, TENANTS, own_locator
from bgplb_lab.egress.workload import CONNECTIONS, WorkloadStats, run_workload
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import INTERVAL_US, Prober, ProbeRun, RouteWatch

from birdctl.render import SIGNAL_TABLE
from orchestrator.verify import picture

MAIN_TABLE = 254
"""The kernel's table of ordinary routes."""
BEFORE_S, AFTER_S = 1.0, 2.0
"""How long the workload runs before and after an event."""
PLOT_BEFORE_MS, PLOT_AFTER_MS = 150.0, 250.0
"""Margins of the plot before and after the outage."""


@dataclass(frozen=True)
class EgressCut:
    """Measurements of one power cut.

    Both the edge and the tenants' SRv6 router must switch to another gateway. For each router, `detected_ms` is the
    time until it withdrew the failed gateway's route, and `rerouted_ms` the time until it installed the new one.
    """

    gateway: str
    work: WorkloadStats
    run: ProbeRun
    t0_ns: int
    detected_ms: Mapping[str, float]
    rerouted_ms: Mapping[str, float]

    @property
    def baseline_ms(self) -> float:
        """The time in ms until BFD detected the gateway's failure on both the edge and the fabric router.

        The outage can be shorter, because the new owner announces to the fabric as soon as the edge has moved the pool.
        """
        return max(self.detected_ms.values())

    @property
    def outage_ms(self) -> float:
        """The longest period in which the tenant's probes got no timely reply over at least one IP version."""
        return self.run.counts.outage_ms


def start_prober(lab: Lab, count: int = 0, interval_us: int = INTERVAL_US) -> Prober:
    """Start sending UDP probes from the first tenant to the internet server; with `count` 0, until stopped."""
    return Prober(lab, count, TENANTS[0].name, {"IPv4": SERVER, "IPv6": SERVER_IPV6}, interval_us)


def cut(
    lab: Lab,
    gateway: str,
    before: Callable[[], None] = lambda: None,
    connections: int = CONNECTIONS,
    interval_us: int = INTERVAL_US,
    after_s: float = AFTER_S,
    datagram_interval_s: float | None = None,
) -> EgressCut:
    """Call `before`, then cut the serving gateway's power under traffic, which continues for `after_s`.

    Raises LabError if a router does not withdraw that gateway's route, or installs no new one.
    """
    edge = lab.topology.edges[0]
    baseline_routes = {
        edge: (SIGNAL_TABLE, lab.topology.probed[gateway]),
        ROUTER_NAME: (MAIN_TABLE, own_locator(gateway)),
    }
    service_routes = {edge: (MAIN_TABLE, lab.topology.prefixes[0]), ROUTER_NAME: (MAIN_TABLE, LOCATOR)}
    watches = {name: RouteWatch(lab, name) for name in baseline_routes}
    with run_workload(lab, connections, datagram_interval_s) as finish:
        prober = start_prober(lab, interval_us=interval_us)
        time.sleep(BEFORE_S)
        before()
        t0_ns = faults.inject(lab, "power-cut", gateway)
        time.sleep(after_s)
        run = prober.stop()
        work = finish("power cut", ", ".join(observe.steering(lab).routes))

    def after_ms(event: str, routes: Mapping[str, tuple[int, str]]) -> dict[str, float]:
        found = {name: watches[name].first_after(t0_ns, event, *route) for name, route in routes.items()}
        if None in found.values():
            raise LabError(f"after {gateway}'s power cut not every router has a route event '{event}': {found}")
        return {name: (stamp - t0_ns) / 1e6 for name, stamp in found.items() if stamp is not None}

    detected, rerouted = after_ms("del", baseline_routes), after_ms("new", service_routes)
    for watch in watches.values():
        watch.stop()
    return EgressCut(gateway, work, run, t0_ns, detected, rerouted)


def chart(cut: EgressCut) -> picture.Chart:
    """Return the chart data of a power cut: probe round-trip times and BFD detection times around the outage."""
    sent = [(stamp - cut.t0_ns) / 1e6 for stamp in cut.run.sent_ns]
    points = [
        picture.Point(at_ms, None if arrived is None else (arrived - cut.t0_ns) / 1e6 - at_ms)
        for at_ms, arrived in zip(sent, cut.run.arrived_ns, strict=True)
        if -PLOT_BEFORE_MS <= at_ms <= cut.outage_ms + PLOT_AFTER_MS
    ]
    names = {ROUTER_NAME: "fabric's router"}
    return picture.Chart(
        title=f"{cut.gateway} loses power, {cut.work.owner} takes over ({usermode.clock()})",
        subtitle=f"one probe each {INTERVAL_US / 1000:g} ms from {TENANTS[0].name} to {SERVER} and {SERVER_IPV6};"
        f" {cut.work.alive:,} of {cut.work.connections:,} connections survive",
        points=points,
        outage_ms=cut.outage_ms,
        baseline_ms=cut.baseline_ms,
        phases=[(f"{names.get(name, name)} notices (BFD)", 0.0, at_ms) for name, at_ms in cut.detected_ms.items()],
        marks={f"both send to {cut.work.owner}": max(cut.rerouted_ms.values())},
        steps="steps on the way",
    )
