"""Pass/fail checks of the failover demo, written as pure functions of its measurements.

A pool's owner is the gateway that serves its addresses. The BFD baseline is the time that BIRD and BFD alone need to
withdraw a failed gateway's route.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from bgplb_lab.conditions import IDEAL, Conditions
from bgplb_lab.counting import ProbeStats
from bgplb_lab.observe import Steering
from bgplb_lab.topology import Profile

UNPLANNED_STATES = ("FailureDetected", "Withdrawn", "PeerUpdated", "StandbyAdvertising", "ActiveHealthy")
PLANNED_STATES = ("Draining", "PeerUpdated", "StandbyAdvertising", "ActiveHealthy")
DRAIN_PROBES = 10_000
DRAIN_WINDOW = (2_000, 8_000)
RETURN_LIMIT_S = 10.0
NODE_RETURN_LIMIT_S = 60.0
"""For a gateway in a pod, whose node must first start containerd and kubelet."""


@dataclass(frozen=True)
class Measurements:
    """The measurements of one failover demo, which the checks evaluate.

    `pre_cut`: probe counts before the fault. `baseline_ms`: the time that BIRD and BFD alone took to withdraw the
    failed gateway's route. `moved_first`, `moved_last`: probe numbers at the start and end of the planned move, or None
    if it was not observed.
    """

    owner: str
    target: str
    states: tuple[str, ...]
    epoch_before: int
    epoch_after: int
    after_cut: Steering
    pre_cut: ProbeStats
    outage: ProbeStats
    baseline_ms: float | None
    return_s: float
    return_states: tuple[str, ...]
    return_probe: ProbeStats
    drain: ProbeStats
    moved_first: int | None
    moved_last: int | None
    leftovers: tuple[str, ...]
    foreign_before: Mapping[str, str]
    foreign_after: Mapping[str, str]
    service_ips_before: Mapping[str, str]
    """Addresses assigned to the Kubernetes Services; empty without a cluster."""
    service_ips_after: Mapping[str, str]
    network: Conditions = IDEAL
    return_limit_s: float = RETURN_LIMIT_S


@dataclass(frozen=True)
class Check:
    """The name, pass/fail result and explanation of one check in a demo, scenario or benchmark."""

    name: str
    ok: bool
    detail: str


CheckResult = tuple[bool, str]


def baseline_is_clean(measured: Measurements) -> CheckResult:
    """Check that no probe was lost before the power cut, so that later loss can be attributed to the cut."""
    return measured.pre_cut.sent > 0 and measured.pre_cut.lost == 0, lost_text(measured.pre_cut)


def fault_was_felt(measured: Measurements) -> CheckResult:
    """Check that the power cut caused an outage, which proves that it took effect."""
    return measured.outage.outage_ms > 0, f"outage {measured.outage.outage_ms:.0f} ms"


def states_in_order(measured: Measurements) -> CheckResult:
    """Check that the pool passed through each failover state once, in order."""
    return measured.states == UNPLANNED_STATES, " > ".join(measured.states) or "no transition"


def epoch_is_higher(measured: Measurements) -> CheckResult:
    """Check that the failover raised the pool's epoch."""
    return measured.epoch_after > measured.epoch_before, f"{measured.epoch_before} -> {measured.epoch_after}"


def edge_steers_to_target_only(measured: Measurements) -> CheckResult:
    """Check that after the failover the edge routes the pool to the new owner only."""
    return measured.after_cut.routes == (
        measured.target,
    ), f"route to {', '.join(measured.after_cut.routes) or 'nobody'}"


def edge_believes_target_only(measured: Measurements) -> CheckResult:
    """Check that on the edge only the new owner's WireGuard peer has the pool's prefixes in its AllowedIPs."""
    return measured.after_cut.allowed == (
        measured.target,
    ), f"AllowedIPs of {', '.join(measured.after_cut.allowed) or 'nobody'}"


def floor_is_bfd(measured: Measurements) -> CheckResult:
    """Check that the time from power cut to route withdrawal matches BFD's detection time.

    This rules out the other causes of a withdrawal: a TCP close takes 3 ms, and the BGP hold timer 15 s.
    """
    if measured.baseline_ms is None:
        return False, "the unmanaged prefix was never withdrawn"
    bfd = Profile.FAST
    expected, margin = bfd.detection_ms + measured.network.rtt_ms / 2, bfd.interval_ms + measured.network.jitter_ms / 2
    low, high = expected - margin, expected + margin
    return low <= measured.baseline_ms <= high, f"{measured.baseline_ms:.1f} ms, BFD allows {low:g} to {high:g}"


def return_moves_nothing(measured: Measurements) -> CheckResult:
    """Check that the pool did not change state when its former owner was powered on again."""
    return measured.return_states == (), f"transitions: {', '.join(measured.return_states) or 'none'}"


def return_loses_nothing(measured: Measurements) -> CheckResult:
    """Check that no probe was lost when the pool's former owner was powered on again."""
    return measured.return_probe.sent > 0 and measured.return_probe.lost == 0, lost_text(measured.return_probe)


def return_is_quick(measured: Measurements) -> CheckResult:
    """Check that the pool's former owner was a ready standby soon after power-on."""
    limit_s = measured.return_limit_s
    return measured.return_s <= limit_s, f"ready after {measured.return_s:.1f} s, at most {limit_s:g}"


def drain_moves_in_the_window(measured: Measurements) -> CheckResult:
    """Check that the planned pool move started and ended between the probe numbers in DRAIN_WINDOW."""
    low, high = DRAIN_WINDOW
    first, last = measured.moved_first, measured.moved_last
    inside = first is not None and last is not None and low <= first <= last <= high
    return inside, f"requested at probe {first}, settled at probe {last}, allowed {low} to {high}"


def drain_loses_nothing(measured: Measurements) -> CheckResult:
    """Check that all probes were sent and answered during the planned pool move."""
    return measured.drain.sent == DRAIN_PROBES and measured.drain.lost == 0, lost_text(measured.drain)


def nothing_is_left(measured: Measurements) -> CheckResult:
    """Check that after a link cut and recovery the former owner keeps no route, rule or AllowedIP of the pool."""
    return not measured.leftovers, "; ".join(measured.leftovers) or "nothing left"


def foreign_is_untouched(measured: Measurements) -> CheckResult:
    """Check that bgplb left third-party rules, routes, nft tables and BIRD protocols resembling its own unchanged."""
    changed = [
        name for name, text in measured.foreign_before.items() if measured.foreign_after.get(name) != text or not text
    ]
    planted = bool(measured.foreign_before)
    return (
        planted and not changed,
        f"changed: {', '.join(changed)}" if changed else f"{len(measured.foreign_before)} unchanged",
    )


def services_keep_their_addresses(measured: Measurements) -> CheckResult:
    """Check that each Kubernetes Service has the same load balancer addresses as before the failover."""
    details = [f"{name} {measured.service_ips_after.get(name) or 'none'}" for name in measured.service_ips_before]
    return measured.service_ips_after == measured.service_ips_before, "; ".join(details)


def lost_text(counts: ProbeStats) -> str:
    """Summarize a probe run in one line."""
    pause = f"sender's longest pause {counts.sched_gap_ms:.1f} ms"
    return f"{counts.sent} sent, {counts.lost} lost, {counts.late} late, {pause}"


CHECKS: tuple[Callable[[Measurements], CheckResult], ...] = (
    baseline_is_clean,
    fault_was_felt,
    states_in_order,
    epoch_is_higher,
    edge_steers_to_target_only,
    edge_believes_target_only,
    floor_is_bfd,
    return_moves_nothing,
    return_loses_nothing,
    return_is_quick,
    drain_moves_in_the_window,
    drain_loses_nothing,
    nothing_is_left,
    foreign_is_untouched,
    services_keep_their_addresses,
)


def run_checks(measured: Measurements) -> tuple[Check, ...]:
    """Run all applicable checks. A check's name is its function's name with spaces."""
    skipped = "" if measured.service_ips_before else services_keep_their_addresses.__name__
    applicable = [check for check in CHECKS if check.__name__ != skipped]
    return tuple(Check(check.__name__.replace("_", " "), *check(measured)) for check in applicable)
