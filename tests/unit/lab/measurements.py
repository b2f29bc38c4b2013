"""The measurements of a demo that passes."""

from dataclasses import replace

from bgplb_lab import checks
from bgplb_lab.checks import Measurements
from bgplb_lab.counting import ProbeStats, SchedulingGap
from bgplb_lab.observe import Steering

CLEAN = ProbeStats(1.0, 2000, 0, 0, 0.0, None, ())
GOOD = Measurements(
    owner="gw-a",
    target="gw-b",
    states=checks.UNPLANNED_STATES,
    epoch_before=7,
    epoch_after=8,
    after_cut=Steering(("gw-b",), ("gw-b",), ("gw-b",)),
    pre_cut=CLEAN,
    outage=replace(CLEAN, lost=131, outage_ms=131.0, outage_first=30, sched_gaps=(SchedulingGap(3.0, 2.5),)),
    baseline_ms=126.25,
    return_s=4.2,
    return_states=(),
    return_probe=CLEAN,
    drain=replace(CLEAN, sent=10_000),
    moved_first=2500,
    moved_last=3900,
    leftovers=(),
    foreign_before={"rule on gw-b": "10085: from 198.18.99.0/24"},
    foreign_after={"rule on gw-b": "10085: from 198.18.99.0/24"},
    service_ips_before={"shop": "192.0.2.10"},
    service_ips_after={"shop": "192.0.2.10"},
)
