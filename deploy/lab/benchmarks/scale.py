"""Benchmarks with many pools: simultaneous failover, and idle CPU and memory use.

OWNER is the gateway that serves the pool at the start. A plan is a failover that the leader prepares in advance, for
the edge to carry out on its own. The BFD baseline is the time that BIRD and BFD alone need to withdraw a failed
gateway's route.
"""

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

from bgplb_lab import configs, control, demo, observe, report
from bgplb_lab.benchmarks.record_watch import RECORDS_PREFIX, RecordWatch, first_records
from bgplb_lab.checks import Check
from bgplb_lab.errors import LabError, TimedOut
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab
from bgplb_lab.probes import Prober, RouteWatch
from bgplb_lab.topology import Role, Topology
from rich.table import Table

from birdctl.render import SIGNAL_TABLE

SCHEMA = 1
AGGREGATE, AGGREGATE_IPV6 = "198.18.0.0/15", "2001:db8:18::/48"
"""Address ranges of the extra pools. The first is reserved for benchmarks by RFC 2544."""
MANIFEST = "/etc/bgplb/manifests/many.yaml"
POOLS_PER_FILE = 2000
"""Keeps each manifest below the limit of 1 MiB."""
MAX_POOLS = 10_000
TARGET_RATIO = 1.1
STEP_TIMEOUT_S = 120.0
"""Time limit of each step, for up to 2,500 pools. It grows in proportion beyond that."""
RECORD_S = 3.0
"""How long after a cut routes are recorded before any query is sent."""
POLL_INTERVAL_S = 1.0
QUIET_S = 3.0
"""Pause before a cut, so that the daemons have finished with the previous move."""
PROBE_INTERVAL_US = 5000
"""Sparser than in other benchmarks: the probes only confirm the times taken from the kernel's events."""
CONTROL_PLANE_NICE = -10
IDLE_S = 30.0
IDLE_LIMITS = {"cpu_percent": 10.0, "rss_mb": 160.0}
"""For each daemon, with up to `IDLE_POOLS` pools. They grow in proportion beyond that."""
IDLE_POOLS = 1000
MAIN_TABLE = 254
DAEMONS = ("orchestrator", "edge-agent", "node-agent")


def prefixes(count: int) -> list[str]:
    """Return one /32 prefix for each of the `count` pools that the benchmark adds."""
    return [f"198.{18 + n // 65536}.{n // 256 % 256}.{n % 256}/32" for n in range(count)]


def prefixes_ipv6(count: int) -> list[str]:
    """Return one /64 prefix for each of the `count` pools that the benchmark adds."""
    return [f"2001:db8:18:{n + 1:x}::/64" for n in range(count)]


def pool_manifests(count: int) -> list[str]:
    """Return the EIPPool manifests of `count` dual-stack pools, one YAML document each."""
    spec = {**configs.POOL["spec"], "aggregate": AGGREGATE, "aggregateIPv6": AGGREGATE_IPV6}
    return [
        configs.to_yaml({**configs.POOL, "metadata": {"name": f"many-{n:04d}"}, "spec": {**spec, "addresses": [*both]}})
        for n, both in enumerate(zip(prefixes(count), prefixes_ipv6(count), strict=True))
    ]


def manifest(count: int) -> str:
    """Return the EIPPool manifests of `count` pools as multi-document YAML."""
    return "---\n".join(pool_manifests(count))


def with_raised_priority(topology: Topology) -> Topology:
    """Raise the priority of etcd and the orchestrators, which would have hosts of their own at this scale.

    Three agents at nice -15 that handle thousands of pools would leave them a few percent of the lab's two cores.
    """
    hosts = (topology.machines[name] for role in (Role.ETCD, Role.ORCHESTRATOR) for name in topology.with_role(role))
    raised = {
        m.name: replace(m, services=tuple(replace(s, nice=CONTROL_PLANE_NICE) for s in m.services)) for m in hosts
    }
    return replace(topology, machines=topology.machines | raised)


def time_limit_s(count: int) -> float:
    """Return how long one step may take with `count` pools."""
    return STEP_TIMEOUT_S * max(1.0, count / 2500)


def pool_records(lab: Lab) -> list[dict[str, Any]]:
    """Read the state of every pool directly from etcd, to avoid loading an orchestrator."""
    text = etcdctl(lab, "get", "--prefix", "--print-value-only", RECORDS_PREFIX)
    return [json.loads(line) for line in text.splitlines() if line]


def wait_all(lab: Lab, count: int, owner: str, armed: bool) -> float:
    """Wait until all pools are healthy on gateway `owner`, and return the seconds taken.

    With `armed`, also wait until the leader has prepared a failover for each pool.
    """
    started = time.monotonic()
    last_count = [0]

    def settled() -> bool | None:
        healthy = [m for m in pool_records(lab) if m["state"] == "ActiveHealthy" and m["owner"] == owner]
        last_count[0] = sum(1 for record in healthy if record.get("plan") or not armed)
        return True if last_count[0] > count else None  # the lab's own pool is one more

    interval_s = POLL_INTERVAL_S * max(1, count // 2000)
    try:
        control.wait_for(f"{count + 1} pools at {owner}", settled, time_limit_s(count), interval_s)
    except LabError as error:
        raise type(error)(f"{error}; last count: {last_count[0]}") from error
    return time.monotonic() - started


def gateway_command(lab: Lab, verb: str, gateway: str) -> None:
    """Drain or undrain a gateway, as an operator does."""
    argv = (lab.programs.bgplb, "gateway", verb, gateway, "--reason", "benchmark: keep all pools on one gateway")
    limit_s = time_limit_s(MAX_POOLS)
    waiting = ("--timeout", str(limit_s)) if verb == "drain" else ()
    lab.run_on(lab.topology.orchestrators[0], *argv, *waiting, timeout_s=limit_s + demo.MOVE_TIMEOUT_S)


def gather_at_owner(lab: Lab, count: int) -> float:
    """Move all pools to gateway gw-a and wait until their failovers are prepared. Returns the moves' duration in s."""
    other, started = demo.other_gateway(lab, demo.OWNER), time.monotonic()
    gateway_command(lab, "drain", other)
    wait_all(lab, count, demo.OWNER, armed=False)
    elapsed_s = time.monotonic() - started
    gateway_command(lab, "undrain", other)
    wait_all(lab, count, demo.OWNER, armed=True)
    return elapsed_s


def create_pools(lab: Lab, count: int, scattered: bool = False) -> float:
    """Create `count` pools and return the seconds until all are healthy.

    The other gateway is drained meanwhile, so that all pools are assigned to gw-a. `scattered` leaves a gap after
    each pool, so that their prefixes cannot be aggregated.
    """
    demo.settle_at_owner(lab, "benchmark: keep all pools on one gateway")
    gateway_command(lab, "drain", demo.other_gateway(lab, demo.OWNER))
    pools = pool_manifests(2 * count)[::2] if scattered else pool_manifests(count)
    for name in lab.topology.orchestrators:
        first = lab.path_in(name, MANIFEST)
        for start in range(0, count, POOLS_PER_FILE):
            draft = first.with_name(".many.new")
            draft.write_text("---\n".join(pools[start : start + POOLS_PER_FILE]), encoding="utf-8")
            draft.replace(first.with_stem(f"{first.stem}-{start}") if start else first)
    elapsed_s = wait_all(lab, count, demo.OWNER, armed=False)
    gateway_command(lab, "undrain", demo.other_gateway(lab, demo.OWNER))
    wait_all(lab, count, demo.OWNER, armed=True)
    return elapsed_s


@dataclass(frozen=True)
class ScaleCut:
    """The timings of one power cut of a gateway that serves many pools, all counted from the cut.

    `floor_ms` ends with BIRD's first withdrawal of any route. `outage_ms` is what clients of the lab's own pool saw.
    `recorded_s` ends when every pool's record names the new owner, and `adopted_s` when all are healthy there.
    """

    floor_ms: float
    first_ms: float
    last_ms: float
    adopted_s: float
    drained_s: float
    recorded_s: float = 0.0
    outage_ms: float = 0.0


def nexthops(lab: Lab) -> dict[str, int]:
    """Return the id of the nexthop object of each route on the edge that has one, by prefix."""
    ids = {}
    for flag, host in (("-4", "/32"), ("-6", "/128")):
        for route in json.loads(lab.run_on(demo.EDGE, "ip", "-j", flag, "route")):
            if "nhid" in route:
                ids[route["dst"] + ("" if "/" in route["dst"] else host)] = route["nhid"]
    return ids


def reroute_times(
    events: list[dict[str, Any]], t0_ns: int, expected: set[str], shared: Mapping[str, int] | None = None
) -> dict[str, int]:
    """Return when each prefix in `expected` first got a new route in the main table, or next hop, since `t0_ns`.

    `shared` maps prefixes to the nexthop objects that their routes used at that time.
    """
    stamps: dict[str, int] = {}
    replaced: dict[int, int] = {}
    for event in events:
        prefix = event.get("prefix")
        if event.get("t_ns", -1) < t0_ns:
            continue
        if event["event"] == "nexthop":
            replaced.setdefault(event["id"], event["t_ns"])
        elif event["event"] == "new" and event.get("table") == MAIN_TABLE and prefix in expected:
            stamps.setdefault(str(prefix), int(event["t_ns"]))
    return {p: replaced[n] for p, n in (shared or {}).items() if p in expected and n in replaced} | stamps


def cut_many(lab: Lab, count: int) -> ScaleCut:
    """Cut gateway gw-a's power, time every pool's failover, restore power and move the pools back."""
    other, expected = demo.other_gateway(lab, demo.OWNER), {*prefixes(count), *prefixes_ipv6(count)}
    with RecordWatch(lab) as records:
        time.sleep(QUIET_S * max(1.0, count / 2500))
        shared = nexthops(lab)
        watch, prober = RouteWatch(lab, demo.EDGE, sparse=True), Prober(lab, interval_us=PROBE_INTERVAL_US)
        time.sleep(0.5)
        t0_ns = catalog.inject(lab, "power-cut", demo.OWNER)
        time.sleep(0.5)
        probes = prober.stop()
        time.sleep(RECORD_S - 1.0)  # queries would distort the measurement
        records.wait_quiet(time_limit_s(count))
        wait_all(lab, count, other, armed=False)
    events = watch.events()
    watch.stop()
    if any(event["event"] == "overrun" for event in events):
        raise LabError("the edge's route monitor lost netlink messages, so its timings are invalid")
    withdrawals = (e["t_ns"] for e in events if (e["event"], e.get("table")) == ("del", SIGNAL_TABLE))
    baseline_ns = next((t_ns for t_ns in withdrawals if t_ns >= t0_ns), None)
    stamps = reroute_times(events, t0_ns, expected, shared)
    if baseline_ns is None or len(stamps) < len(expected):
        raise LabError(f"{len(stamps)} of {len(expected)} prefixes were rerouted; baseline: {baseline_ns}")
    recorded, healthy = first_records(records.chunks, other)
    if len(healthy) <= count:
        raise TimedOut(f"the watch saw only {len(healthy)} of {count + 1} pools become healthy on {other}")
    catalog.heal(lab, "power-cut", demo.OWNER)
    wait_all(lab, count, other, armed=True)
    return ScaleCut(
        floor_ms=round((baseline_ns - t0_ns) / 1e6, 3),
        first_ms=round((min(stamps.values()) - t0_ns) / 1e6, 3),
        last_ms=round((max(stamps.values()) - t0_ns) / 1e6, 3),
        adopted_s=round((max(healthy.values()) - t0_ns) / 1e9, 2),
        drained_s=round(gather_at_owner(lab, count), 1),
        recorded_s=round((max(recorded.values()) - t0_ns) / 1e9, 2),
        outage_ms=probes.counts.outage_ms,
    )


def bench_failover(lab: Lab, pools: int, runs: int, keep: bool = False) -> dict[str, Any]:
    """Measure `runs` power cuts of a gateway that owns `pools` extra pools. No run is discarded."""
    cuts: list[ScaleCut] = []
    lab.topology = with_raised_priority(lab.topology)
    with demo.running_lab(lab, keep):
        accepted_s = create_pools(lab, pools)
        lab.log(f"{pools} pools are active on {demo.OWNER} after {accepted_s:.1f} s")
        for number in range(1, runs + 1):
            cut = cut_many(lab, pools)
            cuts.append(cut)
            lab.log(
                f"run {number} of {runs}: baseline {cut.floor_ms:.1f} ms, first pool {cut.first_ms:.1f} ms, last "
                f"{cut.last_ms:.1f} ms, ratio {cut.last_ms / cut.floor_ms:.3f}, outage {cut.outage_ms:.0f} ms; "
                f"recorded after {cut.recorded_s:.2f} s, healthy after {cut.adopted_s:.2f} s, "
                f"drained back in {cut.drained_s:.1f} s"
            )
    ratios = [cut.last_ms / cut.floor_ms for cut in cuts]
    detail = f"{median(ratios):.2f} times the baseline, target at most {TARGET_RATIO}"
    return {
        "schema": SCHEMA,
        "bench": "failover-many",
        "pools": pools,
        "runs": runs,
        "accepted_s": round(accepted_s, 1),
        **{name: [getattr(cut, name) for cut in cuts] for name in ScaleCut.__dataclass_fields__},
        "ratio": [round(ratio, 4) for ratio in ratios],
        "ratio_median": round(median(ratios), 4),
        "ratio_worst": round(max(ratios), 4),
        "checks": [asdict(Check("last pool rerouted", median(ratios) <= TARGET_RATIO, detail))],
    }


# ---- idle ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ProcessUsage:
    """A process's total CPU time and current resident memory."""

    cpu_s: float
    rss_mb: float


def daemons(lab: Lab) -> dict[str, int]:
    """Find the running bgplb daemons: "HOST DAEMON" -> PID as seen from outside the lab."""
    pids: dict[str, int] = {}
    hosts = {Path(f"/proc/{pid}/ns/pid").readlink(): name for name, pid in lab.pids().items()}
    for folder in Path("/proc").iterdir():
        if not folder.name.isdigit():
            continue
        with suppress(OSError):
            argv = (folder / "cmdline").read_bytes().decode(errors="replace").split("\0")
            role = next((arg for arg in argv if arg in DAEMONS), None)
            host = hosts.get((folder / "ns/pid").readlink()) if role else None
            if host is not None:
                pids[f"{host} {role}"] = int(folder.name)
    return pids


def process_usage(pid: int) -> ProcessUsage:
    """Read a process's CPU time and resident memory from /proc. Raises LabError if the process is gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace").rpartition(")")[2].split()
        pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    except OSError as error:
        raise LabError(f"process {pid} ended while its load was measured: see `bgplb lab logs`") from error
    ticks = int(fields[11]) + int(fields[12])
    return ProcessUsage(ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE") / 1e6)


def bench_idle(lab: Lab, pools: int, seconds: float = IDLE_S, keep: bool = False) -> dict[str, Any]:
    """Measure each daemon's CPU and memory use for `seconds`, with `pools` idle pools."""
    with demo.running_lab(lab, keep):
        accepted_s = create_pools(lab, pools)
        lab.log(f"{pools} pools are idle; measuring for {seconds:g} s")
        leader = observe.query_orchestrator(lab, {"cmd": "status"})["leader"]
        time.sleep(5.0)
        rows = measure_usage(daemons(lab), seconds, time.sleep)
    return {
        "schema": SCHEMA,
        "bench": "idle",
        "pools": pools,
        "seconds": seconds,
        "accepted_s": round(accepted_s, 1),
        "leader": leader and leader["name"],
        "daemons": rows,
        "checks": [asdict(check) for check in idle_checks(rows, pools)],
    }


def idle_checks(rows: Mapping[str, Mapping[str, float]], pools: int) -> Iterator[Check]:
    """Judge the daemon that uses the most of each resource."""
    for figure, limit in IDLE_LIMITS.items():
        used, daemon = max((row[figure], name) for name, row in rows.items())
        allowed = limit * max(1, pools / IDLE_POOLS)
        yield Check(figure, used <= allowed, f"{used:g} in {daemon}, limit {allowed:g}")


def measure_usage(
    processes: dict[str, int], seconds: float, pause: Callable[[float], None]
) -> dict[str, dict[str, float]]:
    """Measure each process's CPU percentage over `seconds`, and its resident memory at the end."""
    before = {name: process_usage(pid) for name, pid in processes.items()}
    began = time.monotonic()
    pause(seconds)
    took_s = time.monotonic() - began
    rows: dict[str, dict[str, float]] = {}
    for name, pid in sorted(processes.items()):
        now = process_usage(pid)
        cpu = (now.cpu_s - before[name].cpu_s) / took_s * 100
        rows[name] = {"cpu_percent": round(cpu, 2), "rss_mb": round(now.rss_mb, 1)}
    return rows


def failover_table(document: dict[str, Any]) -> Table:
    """Render the result of `bench_failover` as a table."""
    columns = {
        "baseline (ms)": "floor_ms",
        "first pool rerouted (ms)": "first_ms",
        "last pool rerouted (ms)": "last_ms",
        "last / baseline": "ratio",
        "outage of one pool (ms)": "outage_ms",
        "all moves recorded (s)": "recorded_s",
        "all pools healthy (s)": "adopted_s",
        "drained back in (s)": "drained_s",
    }
    title = f"{document['pools']} pools, {document['runs']} power cuts"
    return report.median_table(title, {name: document[key] for name, key in columns.items()})


def idle_table(document: dict[str, Any]) -> Table:
    """Render the result of `bench_idle` as a table."""
    title = f"{document['pools']} idle pools, {document['seconds']:g} s; leader {document['leader']}"
    table = report.numeric_table(title, "daemon", "% of a core", "memory (MB)")
    for name, row in document["daemons"].items():
        table.add_row(name, f"{row['cpu_percent']:.2f}", f"{row['rss_mb']:.0f}")
    return table
