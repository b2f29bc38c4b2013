"""Measures and plots a power cut of the egress gateway under tenant traffic."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from bgplb_lab import observe, usermode
from bgplb_lab.egress.tenants import LOCATOR, ROUTER_NAME, SERVER, SERVER_IPV6, TENANTS, own_locator
from bgplb_lab.egress.workload import CONNECTIONS, Work, working
from bgplb_lab.errors import LabError
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import INTERVAL_US, Prober, ProbeRun, RouteWatch

from birdctl.render import SIGNAL_TABLE
from orchestrator.cli.verify import picture

MAIN = 254
"""The kernel's table of ordinary routes."""
BEFORE_S, AFTER_S = 1.0, 2.0
"""How long the workload runs before and after an event."""
DRAWN_BEFORE_MS, DRAWN_AFTER_MS = 150.0, 250.0
"""Margins of the plot before and after the outage."""


@dataclass(frozen=True)
class Cut:
    """Measurements of one power cut.

    Both the edge and the tenants' SRv6 router must switch to another gateway. For each router, `noticed_ms` is the time
    until it withdrew the failed gateway's route, and `turned_ms` the time until it installed the new one.
    """

    gateway: str
    work: Work
    run: ProbeRun
    t0_ns: int
    noticed_ms: Mapping[str, float]
    turned_ms: Mapping[str, float]

    @property
    def floor_ms(self) -> float:
        """The time in ms until BFD detected the gateway's failure on both the edge and the fabric router.

        The outage can be shorter, because the new owner announces to the fabric as soon as the edge has moved the pool.
        """
        return max(self.noticed_ms.values())

    @property
    def outage_ms(self) -> float:
        """The longest period in which the tenant's probes got no timely reply over at least one IP version."""
        return self.run.counts.outage_ms


def probing(lab: Lab, count: int = 0, interval_us: int = INTERVAL_US) -> Prober:
    """Start sending UDP probes from the first tenant to the internet server; with `count` 0, until stopped."""
    return Prober(lab, count, TENANTS[0].name, {"IPv4": SERVER, "IPv6": SERVER_IPV6}, interval_us)


def cut(
    lab: Lab,
    gateway: str,
    before: Callable[[], None] = lambda: None,
    connections: int = CONNECTIONS,
    interval_us: int = INTERVAL_US,
    after_s: float = AFTER_S,
    datagram_every_s: float | None = None,
) -> Cut:
    """Call `before`, then cut the serving gateway's power under traffic, which continues for `after_s`.

    Raises LabError if a router does not withdraw that gateway's route, or installs no new one.
    """
    edge = lab.topology.edges[0]
    alone = {edge: (SIGNAL_TABLE, lab.topology.probed[gateway]), ROUTER_NAME: (MAIN, own_locator(gateway))}
    served = {edge: (MAIN, lab.topology.prefixes[0]), ROUTER_NAME: (MAIN, LOCATOR)}
    watches = {name: RouteWatch(lab, name) for name in alone}
    with working(lab, connections, datagram_every_s) as finish:
        prober = probing(lab, interval_us=interval_us)
        time.sleep(BEFORE_S)
        before()
        t0_ns = faults.strike(lab, "power-cut", gateway)
        time.sleep(after_s)
        run = prober.stop()
        work = finish("power cut", ", ".join(observe.steering(lab).routes))

    def after_ms(event: str, places: Mapping[str, tuple[int, str]]) -> dict[str, float]:
        found = {name: watches[name].first_after(t0_ns, event, *place) for name, place in places.items()}
        if None in found.values():
            raise LabError(f"after {gateway}'s power cut not every router has a route event '{event}': {found}")
        return {name: (stamp - t0_ns) / 1e6 for name, stamp in found.items() if stamp is not None}

    noticed, turned = after_ms("del", alone), after_ms("new", served)
    for watch in watches.values():
        watch.stop()
    return Cut(gateway, work, run, t0_ns, noticed, turned)


def scene(cut: Cut) -> picture.Scene:
    """Return the chart data of a power cut: probe round-trip times and BFD detection times around the outage."""
    sent = [(stamp - cut.t0_ns) / 1e6 for stamp in cut.run.sent_ns]
    points = [
        picture.Point(at_ms, None if arrived is None else (arrived - cut.t0_ns) / 1e6 - at_ms)
        for at_ms, arrived in zip(sent, cut.run.arrived_ns, strict=True)
        if -DRAWN_BEFORE_MS <= at_ms <= cut.outage_ms + DRAWN_AFTER_MS
    ]
    names = {ROUTER_NAME: "fabric's router"}
    return picture.Scene(
        title=f"{cut.gateway} loses power, {cut.work.owner} takes over ({usermode.clock()})",
        subtitle=f"one probe each {INTERVAL_US / 1000:g} ms from {TENANTS[0].name} to {SERVER} and {SERVER_IPV6};"
        f" {cut.work.alive:,} of {cut.work.connections:,} connections survive",
        points=points,
        outage_ms=cut.outage_ms,
        floor_ms=cut.floor_ms,
        phases=[(f"{names.get(name, name)} notices (BFD)", 0.0, at_ms) for name, at_ms in cut.noticed_ms.items()],
        marks={f"both send to {cut.work.owner}": max(cut.turned_ms.values())},
        steps="steps on the way",
    )
