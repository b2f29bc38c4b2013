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
from bgplb_lab.counting import Counts
from bgplb_lab.demo import AFTER_PROBES, EDGE, MOVE_TIMEOUT_S, OWNER, order_move, settled_at_owner, standing
from bgplb_lab.faults import catalog, control_plane, load
from bgplb_lab.faults.load import Transfers
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatch
from bgplb_lab.recorders import ConnectRecorder, StatusRecorder
from bgplb_lab.scenario_file import Script, Step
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
    counts: Counts
    floor_ms: float | None
    network: Conditions = IDEAL
    transfers: Transfers = field(default_factory=Transfers)
    status: Check | None = None
    """Whether `bgplb status` reported every long loss of client traffic."""

    @property
    def moves(self) -> int:
        """Number of changes of owner."""
        return len(self.owners) - 1

    @property
    def outage_per_floor(self) -> float | None:
        """The longest outage as a multiple of BFD's measured detection time; None if none was measured."""
        return None if self.floor_ms is None else self.outage_per(self.network.bfd_ms(self.floor_ms))

    def outage_per(self, detection_ms: float) -> float:
        """The longest outage divided by `detection_ms`, excluding sender stalls and one unavoidable round trip."""
        return round((self.counts.outage_ms - self.counts.gap_in_outage_ms - self.network.rtt_ms) / detection_ms, 3)


class Stage:
    """Runs one scenario. `struck` records which host a role resolved to when each fault was injected."""

    def __init__(self, lab: Lab, script: Script) -> None:
        self.lab, self.script = lab, script
        self.before = settled_at_owner(lab, f"scenario {script.name}")
        self.before = observe.wait_armed(lab, MOVE_TIMEOUT_S, OWNER)
        self.named = {"active": OWNER, "standby": str(self.before["standby"])}
        self.struck: dict[tuple[str, str], str] = {}
        self.stamps: list[int] = []
        self.injections: list[tuple[tuple[str, str, str | None], Injection]] = []
        self.loaded = any(step.what == "saturate" for step in script.steps)

    def machine(self, name: str) -> str:
        """Resolve a host name or role to a host name."""
        return self.named.get(name) or roles.resolve(self.lab, name)

    def play(self) -> Outcome:
        """Run all steps while probing; raises LabError if a wait times out."""
        watch = RouteWatch(self.lab, EDGE)
        status, connections = StatusRecorder(self.lab), ConnectRecorder(self.lab)
        with status, connections:
            prober = Prober(self.lab, loaded=self.loaded)
            try:
                prober.wait_until(LEAD_PROBES)
                for step in self.script.steps:
                    self.perform(step)
                    if step.what in ISOLATING:
                        status.avoid([node for name, node, _ in catalog.in_force(self.lab) if name in ISOLATING])
                prober.wait_until(prober.due_now() + AFTER_PROBES)
            finally:
                run = prober.stop()
        probes = zip(run.sent_ns, (arrived is not None for arrived in run.arrived_ns), strict=True)
        losses = status_check.long_losses(probes) + status_check.long_losses(connections.attempts())
        machine = observe.pool(self.lab)
        seq = observe.last_seq(self.before)
        return Outcome(
            str(machine["owner"]),
            owners(machine, seq, OWNER),
            control_plane.executed(machine, seq),
            observe.states_since(machine, seq),
            run.counts,
            self.floor_ms(watch),
            self.lab.topology.network,
            load.transfers(self.lab, run.start_ns),
            status_check.check(losses, status.samples(), [injection for _, injection in self.injections]),
        )

    def perform(self, step: Step) -> None:
        """Execute one step and record when faults begin and end."""
        if step.verb == "pause_ms":
            time.sleep(step.pause_ms / 1000)
            return
        text = " ".join(part for part in (step.verb, step.what, step.value, step.on) if part)
        self.lab.say(f"{step.where}: {text}")
        key = (step.what, step.on, step.value)
        if step.verb == "fault":
            machine = self.struck[step.what, step.on] = self.machine(step.on)
            self.stamps.append(catalog.strike(self.lab, step.what, machine, step.value))
            if hosts := blamed_for(self.lab.topology, machine):
                # A connection attempt takes four round trips over both IP versions, so it can start before its fault.
                in_flight_ns = int(4e6 * self.lab.topology.network.late_after_ms(self.loaded))
                self.injections.append((key, Injection(hosts, self.stamps[-1] - in_flight_ns)))
        elif step.verb == "heal":
            catalog.heal(self.lab, step.what, self.struck[step.what, step.on], step.value)
            for index, (fault, injection) in enumerate(self.injections):
                if fault == key and injection.end_ns is None:
                    self.injections[index] = (key, replace(injection, end_ns=time.monotonic_ns()))
        elif step.verb == "move":
            order_move(self.lab, self.machine(step.on), self.script.name)
        else:
            owner = None if step.on == "any" else self.machine(step.on)
            observe.wait_settled(self.lab, step.within_s, owner, step.with_standby)

    def floor_ms(self, watch: RouteWatch) -> float | None:
        """Return how many ms BIRD and BFD alone took to withdraw a route after a fault, or None if they never did.

        It is measured from the last fault before the first withdrawal of a prefix that bgplb does not manage.
        """
        if not self.stamps:
            return None
        withdrawn_ns = watch.floor_after(self.stamps[0])
        if withdrawn_ns is None:
            return None
        return (withdrawn_ns - max(stamp for stamp in self.stamps if stamp <= withdrawn_ns)) / 1e6


def blamed_for(lab: Topology, machine: str) -> tuple[str, ...]:
    """Return the hosts that `bgplb status` may blame for a fault on `machine`: itself, or the nearest with an agent.

    Empty for the control plane, which carries no client traffic.
    """
    if machine in lab.having(Role.NAT_BOX):
        return uplinks.gateways_behind(lab, machine)
    if machine in lab.having(Role.WORKER):
        return lab.gateways
    if machine in lab.having(Role.TRANSIT):
        return lab.edges
    return (machine,) if machine in lab.having(Role.EDGE, Role.GATEWAY) else ()


def owners(machine: dict[str, Any], seq: int, first: str) -> tuple[str, ...]:
    """Return the pool's successive owners after history entry `seq`, starting with `first`."""
    found = [first]
    for entry in machine["history"]:
        if entry["seq"] > seq and entry["owner"] and entry["owner"] != found[-1]:
            found.append(str(entry["owner"]))
    return tuple(found)


def checked(script: Script, outcome: Outcome, named: dict[str, str]) -> tuple[Check, ...]:
    """Compare a scenario's final gateway, pool moves and traffic loss with its `expect` section.

    Returns a pass/fail result per expectation, plus one for whether `bgplb status` reported long outages.
    """
    expected = script.expect
    ratio, outage_s = outcome.outage_per_floor, outcome.counts.outage_ms / 1000
    checks = []
    if expected.owner is not None:
        owner = named.get(expected.owner, expected.owner)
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
        detections = outcome.outage_per(Profile.FAST.notice_ms)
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
        "floor_ms": None if outcome.floor_ms is None else round(outcome.floor_ms, 3),
        "ratio": outcome.outage_per_floor,
        "checks": [{"name": check.name, "ok": check.ok, "detail": check.detail} for check in checks],
    }


def play(lab: Lab, script: Script, keep: bool = False) -> dict[str, Any]:
    """Start the lab, run the scenario and return its JSON result. Raises LabError if a wait times out."""
    with standing(lab, keep):
        lab.say(f"{script.name}: {script.teaches}")
        stage = Stage(lab, script)
        outcome = stage.play()
    return record(script.name, outcome, checked(script, outcome, stage.named))
