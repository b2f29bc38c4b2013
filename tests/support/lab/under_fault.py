"""Injects one fault under probe traffic, waits until the pool is stable again, and provides the measurements."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from bgplb_lab import control, observe
from bgplb_lab.counting import ProbeStats
from bgplb_lab.demo import EDGE, OWNER
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, ProbeRun, RouteWatch

from tests.support import speed

OTHER = "gw-b"
QUIET_PROBES = 250
LONG_S = 40.0
DETECTION_MS = float(speed.PROFILE.detection_ms)
"""BFD's nominal detection time, which is the baseline for faults that do not affect the unmanaged prefix."""


def quiet_prober(lab: Lab, **options: Any) -> Prober:
    """Start probing, and return after the QUIET_PROBES that precede a fault."""
    prober = Prober(lab, **options)
    prober.wait_until(QUIET_PROBES)
    return prober


@dataclass(frozen=True)
class FaultOutcome:
    """What a fault did. `states` are those entered since before it; `during` and `since_heal` are its packets."""

    before: dict[str, Any]
    states: tuple[str, ...]
    machine: dict[str, Any]
    during: ProbeStats
    since_heal: ProbeStats
    once_healed: ProbeStats
    """Like `since_heal`, without the packets that were sent while the fault was being removed."""
    floor_ms: float | None
    restless_s: float

    @property
    def owner(self) -> str:
        """The pool's final owner."""
        return str(self.machine["owner"])

    @property
    def lost(self) -> int:
        """The probes lost from before the fault until after it was healed."""
        return self.during.lost + self.since_heal.lost


def outage_target(counts: ProbeStats, floor_ms: float | None, bound: float) -> None:
    """The benchmark target of an outage: `bound` times the floor, less the time that the prober itself was late."""
    assert floor_ms is not None, "no floor was seen"
    speed.target("outage over baseline", (counts.outage_ms - counts.gap_in_outage_ms) / floor_ms, bound)


def wait_for_baseline(watch: RouteWatch, t0_ns: int) -> int:
    """When BIRD withdrew the unmanaged prefix. The monitor logs a burst only at its end, which may follow the move."""
    return control.wait_for("the unmanaged prefix to be withdrawn", lambda: watch.baseline_after(t0_ns), LONG_S)


def states_entered(lab: Lab, before: dict[str, Any]) -> tuple[str, ...]:
    """The states entered since `before`."""
    return observe.states_since(observe.pool(lab), observe.last_seq(before))


def condition(lab: Lab, name: str) -> bool | None:
    """A predicate for `control.wait_for`: True once the pool has the condition, and None before."""
    return True if any(name in str(found) for found in observe.pool(lab)["conditions"]) else None


def moved(lab: Lab) -> bool | None:
    """True once the other gateway has the pool and serves it."""
    return True if observe.check_settled(lab, OTHER, with_standby=False)[0] is not None else None


def probe_index_at(run: ProbeRun, stamp_ns: int) -> int:
    """The index of the probe that is due at that time."""
    return max(0, int((stamp_ns - run.start_ns) / (run.interval_ms * 1e6)))


def run_fault(
    lab: Lab,
    before: dict[str, Any],
    name: str,
    node: str,
    value: str | None = None,
    *,
    until: Callable[[], object | None] | None = None,
    last_s: float = 2.0,
    ends_at: str | None = OWNER,
) -> FaultOutcome:
    """Inject a fault under probes, wait for `until` or `last_s`, heal it, and wait for a stable pool and standby."""
    watch = RouteWatch(lab, EDGE)
    prober = quiet_prober(lab)
    t0_ns = faults.inject(lab, name, node, value)
    if until is None:
        time.sleep(last_s)
    else:
        # A query slows the replica down, so the first poll comes after the move.
        prober.wait_until(prober.current_seq() + QUIET_PROBES)
        control.wait_for(f"what {name} on {node} must lead to", until, LONG_S, 0.1)
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    fell_ns = watch.baseline_after(t0_ns)
    healing_ns = time.monotonic_ns()
    if faults.FAULTS[name].is_persistent:
        faults.heal(lab, name, node, value)
    healed_ns = time.monotonic_ns()
    machine = observe.wait_settled(lab, LONG_S, ends_at)
    settled_ns = time.monotonic_ns()
    prober.wait_until(prober.current_seq() + QUIET_PROBES)
    run = prober.stop()
    if node != EDGE or name not in ("edge-reboot", "power-cut"):
        watch.stop()
    middle = probe_index_at(run, healing_ns)
    return FaultOutcome(
        before,
        observe.states_since(observe.pool(lab), observe.last_seq(before)),
        machine,
        run.subrange(0, middle).counts,
        run.subrange(middle, len(run.sent_ns)).counts,
        run.subrange(probe_index_at(run, healed_ns), len(run.sent_ns)).counts,
        None if fell_ns is None else (fell_ns - t0_ns) / 1e6,
        (settled_ns - healing_ns) / 1e9,
    )
