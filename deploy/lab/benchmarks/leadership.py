"""Measures how fast another orchestrator takes over after the leading one gets SIGTERM or SIGKILL."""

import base64
import json
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from bgplb_lab import control, demo, observe, report, roles
from bgplb_lab.checks import Check
from bgplb_lab.counting import nearest_rank
from bgplb_lab.errors import LabError, Unreachable
from bgplb_lab.etcdctl import EtcdWatch, etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from rich.table import Table

SCHEMA = 1
LEADER_KEY = "/bgplb/v1/leader"
RECORDS_PREFIX = "/bgplb/v1/machines/"
STOP_FAULTS = {"term": "orchestrator-term", "kill": "orchestrator-kill"}
"""JSON key and fault name for each way of stopping the leader."""
LIMITS_MS = {"term": 100, "kill": 1000}
"""For the median time to the new leader's first write. After a kill, the followers wait for three heartbeats."""
FIRST_WRITE_TIMEOUT_S = 20.0
FOLLOW_TIMEOUT_S = 30.0
WARM_UP_S = 1.5
"""Warm-up for a restarted follower, which needs a few heartbeats before it may declare the leader dead."""
BASELINE_ROUNDS = 20


@dataclass(frozen=True)
class WatchEvent:
    """An etcd watch event with its arrival time (CLOCK_MONOTONIC). `value` is None for a deletion."""

    t_ns: int
    revision: int
    key: str
    value: Mapping[str, Any] | None


def parse(line: str, t_ns: int) -> Iterator[WatchEvent]:
    """Yield the key changes in one line of `etcdctl watch -w json`, each stamped with `t_ns`."""
    for event in json.loads(line).get("Events") or ():
        kv = event["kv"]
        deleted = event.get("type") in (1, "DELETE")
        value = None if deleted else json.loads(base64.b64decode(kv.get("value", "")))
        yield WatchEvent(t_ns, int(kv["mod_revision"]), base64.b64decode(kv["key"]).decode(), value)


class StoreWatch(EtcdWatch):
    """Context manager that watches the leader key and the state machine records in etcd."""

    def __init__(self, lab: Lab) -> None:
        self.events: list[WatchEvent] = []
        self.changed = threading.Condition()
        # One range covers both; no other keys sort between them.
        super().__init__(lab, "-w", "json", LEADER_KEY, f"{RECORDS_PREFIX[:-1]}0", nice=-10)

    def read(self) -> None:
        """Timestamp and collect watch events until etcdctl exits."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            events = list(parse(line, time.monotonic_ns()))
            with self.changed:
                self.events += events
                self.changed.notify_all()

    def next_leader(self, after_ns: int) -> Handover:
        """Wait for a leader elected after `after_ns` to write to etcd, and return the timings; raises TimedOut."""

        def poll() -> Handover | None:
            with self.changed:
                self.changed.wait(0.2)
                return find_handover([event for event in self.events if event.t_ns >= after_ns], after_ns)

        return control.wait_for("a new leader's first write", poll, FIRST_WRITE_TIMEOUT_S, 0.0)


@dataclass(frozen=True)
class Handover:
    """The time from stopping the leading orchestrator until its successor took over.

    `elected_ms` ends when the successor holds etcd's leader key, and `first_write_ms` when it first writes a pool's
    record.
    """

    leader: str
    elected_ms: float
    first_write_ms: float


def find_handover(events: Iterable[WatchEvent], t0_ns: int) -> Handover | None:
    """Time the first leader change in etcd's `events` from `t0_ns`; None until the new leader has written.

    Each pool's state in etcd names the leader that last wrote it, and a new leader rewrites them all to take over their
    timers.
    """
    name = ""
    elected: WatchEvent | None = None
    for change in events:
        if change.key == LEADER_KEY and change.value is not None:
            name, elected = str(change.value["name"]), change
        elif elected is not None and change.revision > elected.revision and (change.value or {}).get("leader") == name:
            return Handover(name, (elected.t_ns - t0_ns) / 1e6, (change.t_ns - t0_ns) / 1e6)
    return None


def wait_warm(lab: Lab, leader: str) -> None:
    """Wait until every running orchestrator follows `leader` and has had time to receive a few of its heartbeats."""

    def following() -> bool | None:
        for name, pid in lab.pids().items():
            if name not in lab.topology.orchestrators:
                continue
            try:
                response = control.query_socket(f"/proc/{pid}/root/run/bgplb/{name}.sock", {"cmd": "status"})
            except Unreachable:
                return None
            if (response.get("leader") or {}).get("name") != leader:
                return None
        return True

    control.wait_for(f"all orchestrators to follow {leader}", following, FOLLOW_TIMEOUT_S, 0.2)
    time.sleep(WARM_UP_S)


def quorum_read_ms(lab: Lab) -> float:
    """Return the latency of an etcd quorum read as timed by etcdctl, the lower bound for a leader handover."""
    (response,) = json.loads(etcdctl(lab, "endpoint", "health", "-w", "json", members=lab.topology.members[:1]))
    return milliseconds(str(response["took"]))


def milliseconds(took: str) -> float:
    """Convert a Go duration such as 1.5ms to milliseconds; raises ValueError for a minute or more."""
    for unit, factor in (("µs", 1e-3), ("ms", 1.0), ("s", 1e3)):
        if took.endswith(unit) and took.removesuffix(unit).replace(".", "", 1).isdigit():
            return float(took.removesuffix(unit)) * factor
    raise ValueError(f"unsupported duration: {took!r}")


def bench(lab: Lab, runs: int, keep: bool = False) -> dict[str, Any]:
    """Start the lab and time `runs` leader handovers each for SIGTERM and SIGKILL. No run is discarded."""
    with demo.running_lab(lab, keep):
        observe.wait_settled(lab, demo.READY_TIMEOUT_S)
        return measure(lab, runs)


def measure(lab: Lab, runs: int) -> dict[str, Any]:
    """Time `runs` leader handovers each for SIGTERM and SIGKILL in a running, healthy lab, and leave it healthy."""
    found: dict[str, list[Handover]] = {end: [] for end in STOP_FAULTS}
    baseline_ms = [quorum_read_ms(lab) for _ in range(BASELINE_ROUNDS)]
    with StoreWatch(lab) as watch:
        for number in range(1, runs + 1):
            for end, fault in STOP_FAULTS.items():
                found[end].append(stop_leader(lab, watch, fault))
            last = ", ".join(f"{end} {found[end][-1].first_write_ms:.0f} ms" for end in STOP_FAULTS)
            lab.log(f"run {number} of {runs}: time to the new leader's first write: {last}")
    observe.wait_settled(lab, demo.READY_TIMEOUT_S)
    return document(found, baseline_ms)


def stop_leader(lab: Lab, watch: StoreWatch, fault: str) -> Handover:
    """Once all followers are ready, stop the leader, measure the handover, and restart the old leader."""
    old = roles.leader(lab)
    wait_warm(lab, old)
    t0_ns = time.monotonic_ns()
    catalog.inject(lab, fault, old)
    result = watch.next_leader(t0_ns)
    catalog.heal(lab, fault, old)
    if result.leader == old:
        raise LabError(f"{old} became leader again despite {fault}")
    return result


def document(by_signal: Mapping[str, list[Handover]], baseline_ms: list[float]) -> dict[str, Any]:
    """Return the benchmark's JSON result: all samples in ms, with median, 99th percentile and maximum."""
    results: dict[str, Any] = {}
    for signal_name, handovers in by_signal.items():
        first_writes = [result.first_write_ms for result in handovers]
        results[signal_name] = {
            "led_ms": [round(result.elected_ms, 2) for result in handovers],
            "acted_ms": [round(value, 2) for value in first_writes],
            "acted_median_ms": round(median(first_writes), 2),
            "acted_p99_ms": round(nearest_rank(first_writes, 99), 2),
            "acted_worst_ms": round(max(first_writes), 2),
        }
    return {
        "schema": SCHEMA,
        "bench": "leader",
        "runs": len(next(iter(by_signal.values()))),
        "store_read_ms": [round(value, 3) for value in baseline_ms],
        **results,
        "checks": [asdict(_check(name, result["acted_median_ms"])) for name, result in results.items()],
    }


def _check(signal_name: str, median_ms: float) -> Check:
    limit_ms = LIMITS_MS[signal_name]
    return Check(f"SIG{signal_name.upper()}", median_ms <= limit_ms, f"{median_ms:.0f} ms, limit {limit_ms} ms")


def table(document: Mapping[str, Any]) -> Table:
    """Render the leader handover benchmark's JSON result as a table."""
    rows = {
        "SIGTERM: new leader elected (ms)": document["term"]["led_ms"],
        "SIGTERM: first write committed (ms)": document["term"]["acted_ms"],
        "SIGKILL: new leader elected (ms)": document["kill"]["led_ms"],
        "SIGKILL: first write committed (ms)": document["kill"]["acted_ms"],
        "etcd quorum read (ms)": document["store_read_ms"],
    }
    return report.median_table(f"leader handover, {document['runs']} runs per signal", rows)
