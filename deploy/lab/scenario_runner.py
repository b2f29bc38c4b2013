"""Runs a scripted sequence of faults while probing the service, and compares moves and loss with the expected ones.

A pool's owner is the gateway that serves its addresses. The BFD baseline is the time that BIRD and BFD alone need to
withdraw a failed gateway's route.
"""

import time
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from bgplb_lab import observe, report, roles, status_check, uplinks
from bgplb_lab.checks import Check
from bgplb_lab.conditions import IDEAL, Conditions
from bgplb_lab.counting import ProbeStats
from bgplb_lab.demo import AFTER_PROBES, EDGE, MOVE_TIMEOUT_S, OWNER, request_move, running_lab, settle_at_owner
from bgplb_lab.faults import catalog, control_plane, load
from bgplb_lab.faults.load import Transfers
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatch
from bgplb_lab.recorders import ConnectRecorder, StatusRecorder
from bgplb_lab.scenario_file import Scenario, Step
from bgplb_lab.status_check import Injection
from bgplb_lab.topology import Profile, Role, Topology

LEAD_PROBES = 500
ISOLATING = ("power-cut", "link-cut")


@dataclass(frozen=True)
class Outcome:
    """A scenario's results: final owner, sequence of owners, probe counts, and BFD's detection time if measured."""

    owner: str
    owners: tuple[str, ...]
    executed: int
    states: tuple[str, ...]
    counts: ProbeStats
    baseline_ms: float | None
    network: Conditions = IDEAL
    transfers: Transfers = field(default_factory=Transfers)
    status: Check | None = None
    """Whether `bgplb status` reported every long loss of client traffic."""

    @property
    def moves(self) -> int:
        """Number of changes of owner."""
        return len(self.owners) - 1

    @property
    def outage_per_baseline(self) -> float | None:
        """The longest outage as a multiple of BFD's measured detection time; None if none was measured."""
        return None if self.baseline_ms is None else self.outage_per(self.network.bfd_ms(self.baseline_ms))

    def outage_per(self, detection_ms: float) -> float:
        """The longest outage divided by `detection_ms`, excluding sender stalls and one unavoidable round trip."""
        return round((self.counts.outage_ms - self.counts.gap_in_outage_ms - self.network.rtt_ms) / detection_ms, 3)


class ScenarioRunner:
    """Runs one scenario. `fault_hosts` records which host a role resolved to when each fault was injected."""

    def __init__(self, lab: Lab, scenario: Scenario) -> None:
        self.lab, self.scenario = lab, scenario
        self.before = settle_at_owner(lab, f"scenario {scenario.name}")
        self.before = observe.wait_armed(lab, MOVE_TIMEOUT_S, OWNER)
        self.role_hosts = {"active": OWNER, "standby": str(self.before["standby"])}
        self.fault_hosts: dict[tuple[str, str], str] = {}
        self.stamps: list[int] = []
        self.injections: list[tuple[tuple[str, str, str | None], Injection]] = []
        self.loaded = any(step.fault == "saturate" for step in scenario.steps)

    def resolve_host(self, name: str) -> str:
        """Resolve a host name or role to a host name."""
        return self.role_hosts.get(name) or roles.resolve(self.lab, name)

    def run(self) -> Outcome:
        """Run all steps while probing; raises LabError if a wait times out."""
        watch = RouteWatch(self.lab, EDGE)
        status, connections = StatusRecorder(self.lab), ConnectRecorder(self.lab)
        with status, connections:
            prober = Prober(self.lab, loaded=self.loaded)
            try:
                prober.wait_until(LEAD_PROBES)
                for step in self.scenario.steps:
                    self.perform(step)
                    if step.fault in ISOLATING:
                        status.avoid([node for name, node, _ in catalog.active_faults(self.lab) if name in ISOLATING])
                prober.wait_until(prober.current_seq() + AFTER_PROBES)
            finally:
                run = prober.stop()
        probes = zip(run.sent_ns, (arrived is not None for arrived in run.arrived_ns), strict=True)
        losses = status_check.long_losses(probes) + status_check.long_losses(connections.attempts())
        pool = observe.pool(self.lab)
        seq = observe.last_seq(self.before)
        return Outcome(
            str(pool["owner"]),
            owners(pool, seq, OWNER),
            control_plane.count_edge_failovers(pool, seq),
            observe.states_since(pool, seq),
            run.counts,
            self.baseline_ms(watch),
            self.lab.topology.network,
            load.transfers(self.lab, run.start_ns),
            status_check.check(losses, status.samples(), [injection for _, injection in self.injections]),
        )

    def perform(self, step: Step) -> None:
        """Execute one step and record when faults begin and end."""
        if step.verb == "pause_ms":
            time.sleep(step.pause_ms / 1000)
            return
        text = " ".join(part for part in (step.verb, step.fault, step.value, step.on) if part)
        self.lab.log(f"{step.path}: {text}")
        key = (step.fault, step.on, step.value)
        if step.verb == "fault":
            host = self.fault_hosts[step.fault, step.on] = self.resolve_host(step.on)
            self.stamps.append(catalog.inject(self.lab, step.fault, host, step.value))
            if hosts := suspect_hosts(self.lab.topology, host):
                # A connection attempt takes four round trips over both IP versions, so it can start before its fault.
                in_flight_ns = int(4e6 * self.lab.topology.network.late_after_ms(self.loaded))
                self.injections.append((key, Injection(hosts, self.stamps[-1] - in_flight_ns)))
        elif step.verb == "heal":
            catalog.heal(self.lab, step.fault, self.fault_hosts[step.fault, step.on], step.value)
            for index, (fault, injection) in enumerate(self.injections):
                if fault == key and injection.end_ns is None:
                    self.injections[index] = (key, replace(injection, end_ns=time.monotonic_ns()))
        elif step.verb == "move":
            request_move(self.lab, self.resolve_host(step.on), self.scenario.name)
        else:
            owner = None if step.on == "any" else self.resolve_host(step.on)
            observe.wait_settled(self.lab, step.within_s, owner, step.with_standby)

    def baseline_ms(self, watch: RouteWatch) -> float | None:
        """Return how many ms BIRD and BFD alone took to withdraw a route after a fault, or None if they never did.

        It is measured from the last fault before the first withdrawal of a prefix that bgplb does not manage.
        """
        if not self.stamps:
            return None
        withdrawn_ns = watch.baseline_after(self.stamps[0])
        if withdrawn_ns is None:
            return None
        return (withdrawn_ns - max(stamp for stamp in self.stamps if stamp <= withdrawn_ns)) / 1e6


def suspect_hosts(topology: Topology, host: str) -> tuple[str, ...]:
    """Return the hosts that `bgplb status` may blame for a fault on `host`: itself, or the nearest with an agent.

    Empty for the control plane, which carries no client traffic.
    """
    if host in topology.with_role(Role.NAT_BOX):
        return uplinks.gateways_behind(topology, host)
    if host in topology.with_role(Role.WORKER):
        return topology.gateways
    if host in topology.with_role(Role.TRANSIT):
        return topology.edges
    return (host,) if host in topology.with_role(Role.EDGE, Role.GATEWAY) else ()


def owners(pool: dict[str, Any], seq: int, first: str) -> tuple[str, ...]:
    """Return the pool's successive owners after history entry `seq`, starting with `first`."""
    sequence = [first]
    for entry in pool["history"]:
        if entry["seq"] > seq and entry["owner"] and entry["owner"] != sequence[-1]:
            sequence.append(str(entry["owner"]))
    return tuple(sequence)


def run_checks(scenario: Scenario, outcome: Outcome, role_hosts: dict[str, str]) -> tuple[Check, ...]:
    """Compare a scenario's final gateway, pool moves and traffic loss with its `expect` section.

    Returns a pass/fail result per expectation, plus one for whether `bgplb status` reported long outages.
    """
    expected = scenario.expect
    ratio, outage_s = outcome.outage_per_baseline, outcome.counts.outage_ms / 1000
    checks = []
    if expected.owner is not None:
        owner = role_hosts.get(expected.owner, expected.owner)
        checks.append(Check("owner", outcome.owner == owner, f"{outcome.owner}, expected {owner}"))
    if expected.moves is not None:
        path = " -> ".join(outcome.owners)
        checks.append(
            Check("moves", outcome.moves == expected.moves, f"{outcome.moves} ({path}), expected {expected.moves}")
        )
    if expected.moves_max is not None:
        ok = outcome.moves <= expected.moves_max
        checks.append(Check("moves_max", ok, f"{outcome.moves}, at most {expected.moves_max}"))
    if expected.executed is not None:
        ok = outcome.executed == expected.executed
        checks.append(Check("executed", ok, f"{outcome.executed} by the edge itself, expected {expected.executed}"))
    if expected.lost_max is not None:
        ok = outcome.counts.lost <= expected.lost_max
        checks.append(Check("lost_max", ok, f"{outcome.counts.lost} lost, at most {expected.lost_max}"))
    if expected.outage_per_floor_max is not None:
        ok = ratio is not None and ratio <= expected.outage_per_floor_max
        detail = "no baseline was measured" if ratio is None else f"{ratio}, at most {expected.outage_per_floor_max}"
        checks.append(Check("outage_per_floor_max", ok, detail))
    if expected.outage_per_detection_max is not None:
        detections = outcome.outage_per(Profile.FAST.detection_ms)
        ok = detections <= expected.outage_per_detection_max
        detail = f"{detections}, at most {expected.outage_per_detection_max}"
        checks.append(Check("outage_per_detection_max", ok, detail))
    if expected.outage_s_max is not None:
        ok = outage_s <= expected.outage_s_max
        checks.append(Check("outage_s_max", ok, f"{outage_s:.1f} s, at most {expected.outage_s_max:g} s"))
    if expected.outage_s_min is not None:
        ok = outage_s >= expected.outage_s_min
        checks.append(Check("outage_s_min", ok, f"{outage_s:.1f} s, at least {expected.outage_s_min:g} s"))
    if expected.broken_max is not None:
        size, broken = outcome.transfers.size, len(outcome.transfers.broken)
        detail = f"{broken} broken in {size / 1e6:.1f} MB, at most {expected.broken_max}"
        checks.append(Check("broken_max", size > 0 and broken <= expected.broken_max, detail))
    if outcome.status is not None:
        checks.append(outcome.status)
    return tuple(checks)


def record(name: str, outcome: Outcome, checks: tuple[Check, ...]) -> dict[str, Any]:
    """Return a scenario's measurements and check results as JSON."""
    return {
        "schema": report.SCHEMA,
        "scenario": name,
        "network": asdict(outcome.network),
        "owner": outcome.owner,
        "owners": list(outcome.owners),
        "moves": outcome.moves,
        "plan_executed": outcome.executed,
        "states": list(outcome.states),
        "probe": report.probe_json(outcome.counts),
        "floor_ms": None if outcome.baseline_ms is None else round(outcome.baseline_ms, 3),
        "ratio": outcome.outage_per_baseline,
        "checks": [{"name": check.name, "ok": check.ok, "detail": check.detail} for check in checks],
    }


def run_scenario(lab: Lab, scenario: Scenario, keep: bool = False) -> dict[str, Any]:
    """Start the lab, run the scenario and return its JSON result. Raises LabError if a wait times out."""
    with running_lab(lab, keep):
        lab.log(f"{scenario.name}: {scenario.description}")
        runner = ScenarioRunner(lab, scenario)
        outcome = runner.run()
    return record(scenario.name, outcome, run_checks(scenario, outcome, runner.role_hosts))
