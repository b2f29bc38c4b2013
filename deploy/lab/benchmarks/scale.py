"""Benchmarks with many pools: simultaneous failover, and idle CPU and memory use.

OWNER is the gateway that serves the pool at the start. A plan is a failover that the leader prepares in advance, for
the edge to carry out on its own. The BFD baseline is the time that BIRD and BFD alone need to withdraw a failed
gateway's route.
"""

import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from bgplb_lab import configs, control, demo, observe, report
from bgplb_lab.errors import LabError
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from bgplb_lab.probes import RouteWatch
from rich.table import Table

SCHEMA = 1
AGGREGATE = "198.18.0.0/15"
"""Address range of the extra pools, reserved for benchmarks by RFC 2544."""
RECORDS = "/bgplb/v1/machines/pool/"
MANIFEST = "/etc/bgplb/manifests/many.yaml"
ALL_TIMEOUT_S = 120.0
WATCHED_S = 3.0
"""How long after a cut routes are recorded before any query is sent."""
LOOK_EVERY_S = 1.0
IDLE_S = 30.0
MAIN_TABLE = 254
DAEMONS = ("orchestrator", "edge-agent", "node-agent")


def prefixes(count: int) -> list[str]:
    """Return one /32 prefix for each of the `count` pools that the benchmark adds."""
    return [f"198.{18 + n // 65536}.{n // 256 % 256}.{n % 256}/32" for n in range(count)]


def manifest(count: int) -> str:
    """Return the EIPPool manifests of `count` single-address pools as multi-document YAML."""
    pools = []
    for number, prefix in enumerate(prefixes(count)):
        spec = {**configs.POOL["spec"], "aggregate": AGGREGATE, "addresses": [prefix]}
        spec.pop("aggregateIPv6", None)
        pools.append(configs.to_yaml({**configs.POOL, "metadata": {"name": f"many-{number:04d}"}, "spec": spec}))
    return "---\n".join(pools)


def machines(lab: Lab) -> list[dict[str, Any]]:
    """Read the state of every pool directly from etcd, to avoid loading an orchestrator."""
    text = etcdctl(lab, "get", "--prefix", "--print-value-only", RECORDS)
    return [json.loads(line) for line in text.splitlines() if line]


def wait_all(lab: Lab, count: int, owner: str, armed: bool) -> float:
    """Wait until all pools are healthy on gateway `owner`, and return the seconds taken.

    With `armed`, also wait until the leader has prepared a failover for each pool.
    """
    began = time.monotonic()
    seen = [0]

    def settled() -> bool | None:
        good = [m for m in machines(lab) if m["state"] == "ActiveHealthy" and m["owner"] == owner]
        seen[0] = sum(1 for machine in good if machine.get("plan") or not armed)
        return True if seen[0] > count else None  # the lab's own pool is one more

    try:
        control.wait_for(f"{count + 1} pools at {owner}", settled, ALL_TIMEOUT_S, LOOK_EVERY_S)
    except LabError as late:
        raise type(late)(f"{late}; last count: {seen[0]}") from late
    return time.monotonic() - began


def order(lab: Lab, verb: str, gateway: str) -> None:
    """Drain or undrain a gateway, as an operator does."""
    argv = (lab.programs.bgplb, "gateway", verb, gateway, "--reason", "benchmark: keep all pools on one gateway")
    lab.inside(lab.topology.orchestrators[0], *argv, timeout_s=demo.MOVE_TIMEOUT_S)


def gathered_at_owner(lab: Lab, count: int) -> float:
    """Move all pools to gateway gw-a and wait until their failovers are prepared. Returns the moves' duration in s."""
    other = demo.other_than(lab, demo.OWNER)
    order(lab, "drain", other)
    took_s = wait_all(lab, count, demo.OWNER, armed=False)
    order(lab, "undrain", other)
    wait_all(lab, count, demo.OWNER, armed=True)
    return took_s


def accept_many(lab: Lab, count: int) -> float:
    """Create `count` pools and return the seconds until all are healthy.

    The other gateway is drained meanwhile, so that all pools are assigned to gw-a.
    """
    demo.settled_at_owner(lab, "benchmark: keep all pools on one gateway")
    order(lab, "drain", demo.other_than(lab, demo.OWNER))
    text = manifest(count)
    for name in lab.topology.orchestrators:
        path = lab.path_in(name, MANIFEST)
        draft = path.with_name(".many.new")
        draft.write_text(text, encoding="utf-8")
        draft.replace(path)
    took_s = wait_all(lab, count, demo.OWNER, armed=False)
    order(lab, "undrain", demo.other_than(lab, demo.OWNER))
    wait_all(lab, count, demo.OWNER, armed=True)
    return took_s


@dataclass(frozen=True)
class ManyCut:
    """The timings of one power cut of a gateway that serves many pools.

    They cover BFD's detection (`floor_ms`), the rerouting of the first and the last pool, and the recovery.
    """

    floor_ms: float
    first_ms: float
    last_ms: float
    adopted_s: float
    drained_s: float


def steered(events: list[dict[str, Any]], t0_ns: int, wanted: set[str]) -> dict[str, int]:
    """Return when each prefix in `wanted` first got a new route in the main table since `t0_ns`."""
    stamps: dict[str, int] = {}
    for event in events:
        prefix = event.get("prefix")
        if event["event"] == "new" and event.get("table") == MAIN_TABLE and prefix in wanted and event["t_ns"] >= t0_ns:
            stamps.setdefault(str(prefix), int(event["t_ns"]))
    return stamps


def cut_many(lab: Lab, count: int) -> ManyCut:
    """Cut gateway gw-a's power, time every pool's failover, restore power and move the pools back."""
    watch = RouteWatch(lab, demo.EDGE)
    t0_ns = catalog.strike(lab, "power-cut", demo.OWNER)
    time.sleep(WATCHED_S)  # queries would distort the measurement
    events = watch.events()
    if any(event["event"] == "overrun" for event in events):
        raise LabError("the edge's route monitor lost netlink messages, so its timings are invalid")
    floor_ns = watch.floor_after(t0_ns)
    stamps = steered(events, t0_ns, set(prefixes(count)))
    if floor_ns is None or len(stamps) < count:
        raise LabError(f"{len(stamps)} of {count} pools were rerouted within {WATCHED_S:g} s; baseline: {floor_ns}")
    watch.stop()
    other = demo.other_than(lab, demo.OWNER)
    adopted_s = WATCHED_S + wait_all(lab, count, other, armed=False)
    catalog.heal(lab, "power-cut", demo.OWNER)
    observe.wait_settled(lab, demo.MOVE_TIMEOUT_S, other)
    drained_s = gathered_at_owner(lab, count)
    return ManyCut(
        floor_ms=round((floor_ns - t0_ns) / 1e6, 3),
        first_ms=round((min(stamps.values()) - t0_ns) / 1e6, 3),
        last_ms=round((max(stamps.values()) - t0_ns) / 1e6, 3),
        adopted_s=round(adopted_s, 1),
        drained_s=round(drained_s, 1),
    )


def bench_failover(lab: Lab, pools: int, runs: int, keep: bool = False) -> dict[str, Any]:
    """Measure `runs` power cuts of a gateway that owns `pools` extra pools. No run is discarded."""
    cuts: list[ManyCut] = []
    with demo.standing(lab, keep):
        accepted_s = accept_many(lab, pools)
        lab.say(f"{pools} pools are active on {demo.OWNER} after {accepted_s:.1f} s")
        for number in range(1, runs + 1):
            cut = cut_many(lab, pools)
            cuts.append(cut)
            lab.say(
                f"run {number} of {runs}: baseline {cut.floor_ms:.1f} ms, first pool {cut.first_ms:.1f} ms, last "
                f"{cut.last_ms:.1f} ms, ratio {cut.last_ms / cut.floor_ms:.3f}; adopted after {cut.adopted_s:.1f} s, "
                f"drained back in {cut.drained_s:.1f} s"
            )
    ratios = [cut.last_ms / cut.floor_ms for cut in cuts]
    return {
        "schema": SCHEMA,
        "bench": "failover-many",
        "pools": pools,
        "runs": runs,
        "accepted_s": round(accepted_s, 1),
        **{name: [getattr(cut, name) for cut in cuts] for name in ManyCut.__dataclass_fields__},
        "ratio": [round(ratio, 4) for ratio in ratios],
        "ratio_median": round(median(ratios), 4),
        "ratio_worst": round(max(ratios), 4),
    }


# ---- idle ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Load:
    """A process's total CPU time and current resident memory."""

    cpu_s: float
    rss_mb: float


def daemons(lab: Lab) -> dict[str, int]:
    """Find the running bgplb daemons: "HOST DAEMON" -> PID as seen from outside the lab."""
    found: dict[str, int] = {}
    hosts = {Path(f"/proc/{pid}/ns/pid").readlink(): name for name, pid in lab.pids().items()}
    for folder in Path("/proc").iterdir():
        if not folder.name.isdigit():
            continue
        with suppress(OSError):
            words = (folder / "cmdline").read_bytes().decode(errors="replace").split("\0")
            role = next((word for word in words if word in DAEMONS), None)
            host = hosts.get((folder / "ns/pid").readlink()) if role else None
            if host is not None:
                found[f"{host} {role}"] = int(folder.name)
    return found


def load(pid: int) -> Load:
    """Read a process's CPU time and resident memory from /proc. Raises LabError if the process is gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace").rpartition(")")[2].split()
        pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    except OSError as gone:
        raise LabError(f"process {pid} ended while its load was measured: see `bgplb lab logs`") from gone
    ticks = int(fields[11]) + int(fields[12])
    return Load(ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE") / 1e6)


def bench_idle(lab: Lab, pools: int, seconds: float = IDLE_S, keep: bool = False) -> dict[str, Any]:
    """Measure each daemon's CPU and memory use for `seconds`, with `pools` idle pools."""
    with demo.standing(lab, keep):
        accepted_s = accept_many(lab, pools)
        lab.say(f"{pools} pools are idle; measuring for {seconds:g} s")
        leader = observe.replica(lab, {"cmd": "status"})["leader"]
        time.sleep(5.0)
        rows = measured(daemons(lab), seconds, time.sleep)
    return {
        "schema": SCHEMA,
        "bench": "idle",
        "pools": pools,
        "seconds": seconds,
        "accepted_s": round(accepted_s, 1),
        "leader": leader and leader["name"],
        "daemons": rows,
    }


def measured(processes: dict[str, int], seconds: float, pause: Callable[[float], None]) -> dict[str, dict[str, float]]:
    """Measure each process's CPU percentage over `seconds`, and its resident memory at the end."""
    before = {name: load(pid) for name, pid in processes.items()}
    began = time.monotonic()
    pause(seconds)
    took_s = time.monotonic() - began
    rows: dict[str, dict[str, float]] = {}
    for name, pid in sorted(processes.items()):
        now = load(pid)
        cpu = (now.cpu_s - before[name].cpu_s) / took_s * 100
        rows[name] = {"cpu_percent": round(cpu, 2), "rss_mb": round(now.rss_mb, 1)}
    return rows


def failover_table(document: dict[str, Any]) -> Table:
    """Render the result of `bench_failover` as a table."""
    named = {
        "baseline (ms)": "floor_ms",
        "first pool rerouted (ms)": "first_ms",
        "last pool rerouted (ms)": "last_ms",
        "last / baseline": "ratio",
        "adopted after (s)": "adopted_s",
        "drained back in (s)": "drained_s",
    }
    title = f"{document['pools']} pools, {document['runs']} power cuts"
    return report.medians(title, {name: document[key] for name, key in named.items()})


def idle_table(document: dict[str, Any]) -> Table:
    """Render the result of `bench_idle` as a table."""
    title = f"{document['pools']} idle pools, {document['seconds']:g} s; leader {document['leader']}"
    table = report.numbers(title, "daemon", "% of a core", "memory (MB)")
    for name, row in document["daemons"].items():
        table.add_row(name, f"{row['cpu_percent']:.2f}", f"{row['rss_mb']:.0f}")
    return table
