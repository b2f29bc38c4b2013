"""Benchmarks of stability under network conditions: an idle path, a saturated uplink, blips of a shared uplink."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from typing import Any

from bgplb_lab import control, demo, observe, report, status_check
from bgplb_lab.checks import Check, lost_text
from bgplb_lab.counting import median
from bgplb_lab.errors import LabError, TimedOut
from bgplb_lab.faults import catalog, load
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, ProbeRun
from bgplb_lab.recorders import OwnerRecorder, StatusRecorder
from bgplb_lab.topology import Role
from rich.console import Group
from rich.text import Text

from birdctl.render import SIGNAL_TABLE

Json = dict[str, Any]

LOADED_FAILOVER_MS = 1500
LOADED_INTERVAL_US = 10_000
"""Probes are sparser under load, so that the transfers get the uplink."""
FULL_QUEUE = 0.8
"""Share of the queue that the transfers must fill for the run to count."""
PROGRESS_S = 15.0
AFTER_S = 2.0
"""Observation after a move or a blip, for effects that come late."""


@contextmanager
def recording(lab: Lab, keep: bool) -> Iterator[tuple[OwnerRecorder, StatusRecorder]]:
    """Start the lab, wait until `bgplb status` is OK, and yield recorders of the pool's owner and of that status."""
    status = StatusRecorder(lab)
    with demo.running_lab(lab, keep), status:
        owner = observe.wait_settled(lab, demo.READY_TIMEOUT_S)["owner"]
        observe.wait_armed(lab, demo.MOVE_TIMEOUT_S, owner)
        status.since_ns = time.monotonic_ns()
        status.wait_ok(demo.MOVE_TIMEOUT_S)
        yield OwnerRecorder(lab), status


def watch_for(lab: Lab, owners: OwnerRecorder, seconds: float) -> None:
    """Wait for `seconds`, periodically printing the time left and the number of pool moves so far."""
    end = time.monotonic() + seconds
    while (remaining_s := end - time.monotonic()) > 0:
        lab.log(f"{remaining_s:.0f} s left, {len(owners.history_moves())} moves")
        time.sleep(min(remaining_s, PROGRESS_S))


def stability(owners: OwnerRecorder, status: StatusRecorder) -> Json:
    """Summarize the pool's owner changes and the `bgplb status` samples recorded so far, as JSON."""
    return {
        "owner_changes": len(owners.route_changes()),
        "history_moves": owners.history_moves(),
        "status": status_check.summary(status.samples()),
    }


def round_trips(run: ProbeRun) -> dict[str, float]:
    """Return the median and longest round-trip time of the probes in ms; both are 0 if none was answered."""
    times = [(arrived - sent) / 1e6 for sent, arrived in zip(run.sent_ns, run.arrived_ns, strict=True) if arrived]
    return {"median": round(median(times or [0]), 1), "max": round(max(times, default=0), 1)}


def record(lab: Lab, name: str, figures: Json, checks: Sequence[Check] = ()) -> Json:
    """Return a stability benchmark's JSON result, adding checks that the pool never moved and its history agrees."""
    changes, moves = figures["owner_changes"], len(figures["history_moves"])
    shared = (
        Check("changes of owner", changes == 0, f"{changes} in the edge's routes, target 0"),
        Check("history agrees", moves == changes, f"{moves} moves in history"),
    )
    head = {"schema": report.SCHEMA, "bench": name, "network": asdict(lab.topology.network)}
    return {**head, **figures, "checks": [asdict(check) for check in (*shared, *checks)]}


def steady(lab: Lab, seconds: int, keep: bool = False) -> Json:
    """Observe an idle lab for `seconds`, then count the probes lost in a planned pool move. Returns the JSON result."""
    with recording(lab, keep) as (owners, status):
        watch_for(lab, owners, seconds)
        figures = stability(owners, status)
        prober, failure = Prober(lab), ""
        prober.wait_until(demo.AFTER_PROBES)
        try:
            demo.move_pool(lab, demo.other_gateway(lab, observe.pool(lab)["owner"]), "benchmark")
        except LabError as error:
            failure = str(error)
        time.sleep(AFTER_S)
        run = prober.stop()
    counts, ok, samples = run.counts, figures["status"]["ok"], figures["status"]["samples"]
    checks = (
        # Two samples a second are due; far fewer mean that status hung or the sampler died.
        Check("status always OK", ok == samples >= seconds, f"{ok} of {samples} samples in {seconds} s, target all"),
        Check("planned move", not failure and not counts.lost, failure or f"{lost_text(counts)}; target 0 lost"),
    )
    figures |= {"seconds": seconds, "move": report.probe_json(counts), "rtt_ms": round_trips(run)}
    return record(lab, "steady", figures, checks)


def saturated(lab: Lab, direction: str, seconds: int, keep: bool = False) -> Json:
    """Saturate the pool owner's uplink for `seconds`, then cut its power under that load. Returns the JSON result."""
    network = lab.topology.network
    with recording(lab, keep) as (owners, status):
        prober = Prober(lab, interval_us=LOADED_INTERVAL_US, loaded=True)
        started_ns = catalog.inject(lab, "saturate", "all", direction)
        watch_for(lab, owners, seconds)
        figures, transfers = stability(owners, status), load.transfers(lab, started_ns)
        figures["sessions_lost"] = sum(len(session_events(owners, name, "del")) for name in lab.topology.gateways)
        last = prober.current_seq()
        cut, run = cut_under_load(lab, owners, prober)
        catalog.heal(lab, "saturate", "all")
    rtt, mbit = round_trips(run.subrange(0, last)), round(transfers.size * 8 / seconds / 1e6, 2)
    outage_ms, moved_ms = cut["probe"]["outage_ms"], cut["route_moved_ms"]
    checks = (
        Check(
            "queue was full",
            rtt["max"] - network.rtt_ms >= FULL_QUEUE * network.queue_ms,
            f"{mbit} Mbit/s of payload {direction}, {figures['sessions_lost']} BGP sessions lost",
        ),
        Check("broken transfers", not transfers.broken, f"{len(transfers.broken)}, target 0"),
        Check(
            "power cut under load",
            moved_ms is not None and max(outage_ms, moved_ms) < LOADED_FAILOVER_MS,
            f"outage {outage_ms:.0f} ms, route {'never moved' if moved_ms is None else f'moved at {moved_ms:.0f} ms'}, "
            f"target below {LOADED_FAILOVER_MS} ms; session {'up' if cut['session_up'] else 'already down'} at the cut",
        ),
    )
    figures |= {"seconds": seconds, "direction": direction, "rtt_ms": rtt, "payload_mbit": mbit}
    return record(lab, "saturated", figures | {"broken": list(transfers.broken), "cut": cut}, checks)


def session_events(owners: OwnerRecorder, gateway: str, event: str) -> list[int]:
    """Return the times in ns at which the edge lost (`del`) or regained (`new`) its BGP session with a gateway."""
    return owners.watch.stamps(0, event, SIGNAL_TABLE, owners.lab.topology.probed[gateway])


def cut_under_load(lab: Lab, owners: OwnerRecorder, prober: Prober) -> tuple[Json, ProbeRun]:
    """Cut the pool owner's power, stop the prober, and return the failover's figures and the whole probe run.

    BFD's detection time is not measured, because congestion may already have taken the BFD session down.
    """
    changes = owners.route_changes()
    owner = changes[-1][1] if changes else owners.initial_owner
    first = max(0, prober.current_seq() - int(prober.late_after_ms * 1000 / prober.interval_us))
    t0_ns = catalog.inject(lab, "power-cut", owner)
    moved_ms = None
    with suppress(TimedOut):  # reported as a missed target, beside the other figures
        moved_ms = control.wait_for(
            "the route to move",
            lambda: next(((t_ns - t0_ns) / 1e6 for t_ns, _ in owners.route_changes() if t_ns > t0_ns), None),
            demo.MOVE_TIMEOUT_S,
        )
    time.sleep(AFTER_S)
    run = prober.stop()
    lost, regained = (
        max((t for t in session_events(owners, owner, e) if t < t0_ns), default=0) for e in ("del", "new")
    )
    counts = run.subrange(first, len(run.sent_ns)).counts
    return {"probe": report.probe_json(counts), "route_moved_ms": moved_ms, "session_up": regained >= lost}, run


def blips(lab: Lab, runs: int, blip_ms: int, keep: bool = False) -> Json:
    """Cut the gateways' shared uplink `runs` times for `blip_ms`, and return the outages and pool moves as JSON.

    Each cut starts with a ready standby gateway, when an unwanted move is most likely.
    """
    (nat_box,) = lab.topology.with_role(Role.NAT_BOX)
    outages = []
    with recording(lab, keep) as (owners, status):
        for number in range(1, runs + 1):
            prober = Prober(lab, interval_us=LOADED_INTERVAL_US)
            prober.wait_until(10)
            started_ns = catalog.inject(lab, "uplink-cut", nat_box)
            time.sleep(max(0.0, blip_ms / 1000 - (time.monotonic_ns() - started_ns) / 1e9))
            catalog.heal(lab, "uplink-cut", nat_box)
            time.sleep(AFTER_S)
            owner = observe.wait_settled(lab, 2 * demo.READY_TIMEOUT_S)["owner"]
            outages.append(prober.stop().counts.outage_ms)
            moves = len(owners.history_moves())
            lab.log(f"blip {number} of {runs}: outage {outages[-1]:.0f} ms, owner {owner}, {moves} moves in history")
        figures = stability(owners, status) | {"runs": runs, "blip_ms": blip_ms, "outage_ms": outages}
    detail = f"{runs} of {blip_ms} ms; median outage {median(outages):.0f} ms, worst {max(outages):.0f} ms"
    return record(lab, "blips", figures, [Check("blips cut traffic", min(outages) >= blip_ms / 2, detail)])


def tables(document: Mapping[str, Any]) -> Group:
    """Render a stability benchmark's JSON result as a summary and a table of checks."""
    status = document["status"]
    lines = [f"{document['bench']}: {report.network_of(document)}"]
    if rtt := document.get("rtt_ms"):
        lines.append(f"measured RTT: median {rtt['median']} ms, longest {rtt['max']} ms")
    lines.append(f"status OK in {status['ok']} of {status['samples']} samples ({status['ok'] / status['samples']:.0%})")
    lines += [f"  {count} x {reason}" for reason, count in list(status["reasons"].items())[:10]]
    lines += [f"move {move}" for move in document["history_moves"]]
    return Group(Text("\n".join(lines)), report.check_table(document["checks"]))
