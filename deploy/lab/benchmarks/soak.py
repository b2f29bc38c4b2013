"""Soak test: moves a pool many times and checks for leaks in the kernel, etcd and the daemons."""

import json
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
from bgplb_lab import demo, observe, options
from bgplb_lab.benchmarks import scale
from bgplb_lab.errors import LabError
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.lab import Lab

from orchestrator.client import requests
from orchestrator.store.schema.keys import Keys

MAX_GROWTH = 1.05
"""Limit for final memory use, as a multiple of that after warm-up."""
MOVES, WARM_AFTER = 200, 50
HISTORY_LIMIT = 200
"""History records retained per pool."""
BOUNDED_PREFIXES = ("/bgplb/v1/requests/", "/bgplb/v1/history/")
"""Key prefixes that grow by design up to a bound: recent requests and history."""
LINGER_S = 2.0
SAMPLES, SAMPLE_INTERVAL_S = 12, 0.25

Inventory = dict[str, frozenset[str]]


@dataclass(frozen=True)
class SoakResult:
    """Soak results: leaked objects by kind, and each daemon's memory in MB after warm-up and at the end."""

    moves: int
    took_s: float
    leaked: dict[str, list[str]]
    warm_mb: dict[str, float]
    end_mb: dict[str, float]
    max_growth: float

    def growth(self) -> dict[str, float]:
        """Return each daemon's final memory use as a multiple of that after warm-up."""
        return {name: round(self.end_mb[name] / mb, 4) for name, mb in self.warm_mb.items() if name in self.end_mb}

    def failures(self) -> list[str]:
        """Return one message per leak, exited daemon or excessive memory growth."""
        messages = [f"leaked {kind}: {', '.join(items)}" for kind, items in self.leaked.items() if items]
        messages += [f"{name} exited" for name in self.warm_mb if name not in self.end_mb]
        grown = {name: factor for name, factor in self.growth().items() if factor > self.max_growth}
        return messages + [f"{name} grew to {factor} times its size after warm-up" for name, factor in grown.items()]


def inventory(lab: Lab) -> Inventory:
    """Snapshot the kernel objects and etcd keys that moves could leak, excluding packet counters and neighbours."""
    snapshot: Inventory = {}
    for host in (*lab.topology.edges, *lab.topology.gateways):
        snapshot[f"rules of {host}"] = _lines(lab, host, "ip", "-d", "rule") | _lines(
            lab, host, "ip", "-6", "-d", "rule"
        )
        snapshot[f"routes of {host}"] = _routes(lab, host)
        snapshot[f"nft of {host}"] = frozenset(
            re.sub(r"packets \d+ bytes \d+", "", line)
            for line in _lines(lab, host, "nft", "--terse", "list", "ruleset")
        )
        snapshot[f"links of {host}"] = frozenset(
            link["ifname"] for link in json.loads(lab.run_on(host, "ip", "-j", "link"))
        )
        snapshot[f"AllowedIPs of {host}"] = _allowed_ips(lab, host)
    keys = etcdctl(lab, "get", "--prefix", "--keys-only", "/bgplb/").splitlines()
    keys = [key for key in keys if not Keys().is_idle_permit(key)]
    snapshot["keys in etcd"] = frozenset(key for key in keys if key and not key.startswith(BOUNDED_PREFIXES))
    return snapshot


def _lines(lab: Lab, host: str, *argv: str) -> frozenset[str]:
    return frozenset(" ".join(line.split()) for line in lab.run_on(host, *argv).splitlines() if line.strip())


def _routes(lab: Lab, host: str) -> frozenset[str]:
    result: set[str] = set()
    for family in ("-4", "-6"):
        for route in json.loads(lab.run_on(host, "ip", family, "-j", "-d", "route", "show", "table", "all") or "[]"):
            result.add(" ".join(str(route.get(k, "")) for k in ("type", "dst", "table", "dev", "protocol", "metrics")))
    return frozenset(result)


def _allowed_ips(lab: Lab, host: str) -> frozenset[str]:
    result: set[str] = set()
    for line in lab.run_on(host, "wg", "show", "all", "allowed-ips").splitlines():
        device, peer, *allowed = line.split()
        result |= {f"{device} {peer} {address}" for address in allowed}
    return frozenset(result)


def leases(lab: Lab) -> int:
    """Count etcd's leases, except those of recent requests, which nobody renews."""
    ids = re.findall(r"^[0-9a-f]{8,}$", etcdctl(lab, "lease", "list"), re.MULTILINE)
    granted = [re.search(r"granted with TTL\((\d+)s\)", etcdctl(lab, "lease", "timetolive", each)) for each in ids]
    return sum(1 for ttl in granted if ttl and int(ttl[1]) != requests.LEASE_TTL_S)


def descriptors(processes: Mapping[str, int]) -> dict[str, int]:
    """Count each daemon's open files. Takes the minimum of several samples, to ignore pipes to subprocesses."""
    minimum: dict[str, int] = {}
    for _ in range(SAMPLES):
        for name, pid in processes.items():
            try:
                count = len(list(Path(f"/proc/{pid}/fd").iterdir()))
            except OSError as error:
                raise LabError(f"{name} ended during the soak: see `bgplb lab logs`") from error
            minimum[name] = min(count, minimum.get(name, count))
        time.sleep(SAMPLE_INTERVAL_S)
    return minimum


def added_objects(before: Inventory, after: Inventory) -> dict[str, list[str]]:
    """Return the objects in `after` that are not in `before`, by kind."""
    return {kind: sorted(items - before.get(kind, frozenset())) for kind, items in after.items()}


def memory(processes: Mapping[str, int]) -> dict[str, float]:
    """Resident memory of each daemon in MB."""
    return {name: scale.process_usage(pid).rss_mb for name, pid in processes.items()}


def soak(lab: Lab, moves: int, warm_after: int, max_growth: float = MAX_GROWTH) -> SoakResult:
    """Move the pool back and forth and report leaks. `moves` must be even, so that it ends where it began."""
    if moves % 2 or not 0 < warm_after < moves:
        raise LabError(f"--moves ({moves}) must be an even number greater than --warm-after ({warm_after})")
    gateways = (demo.OWNER, demo.other_gateway(lab, demo.OWNER))
    demo.settle_at_owner(lab, "a soak begins")
    for target in (gateways[1], gateways[0]):  # state created once, by the first moves, is not a leak
        _move(lab, target)
    processes = scale.daemons(lab)
    before, leases_before, open_files = _quiet_inventory(lab), leases(lab), descriptors(processes)
    warm: dict[str, float] = {}
    started_s = time.monotonic()
    for number in range(1, moves + 1):
        _move(lab, gateways[number % 2])
        if number == warm_after:
            warm = memory(processes)
        if number % 20 == 0:
            lab.log(f"{number} of {moves} moves, {time.monotonic() - started_s:.0f} s")
    elapsed_s = time.monotonic() - started_s
    end = memory(processes)
    leaked = added_objects(before, _quiet_inventory(lab))
    leaked["leases"] = [f"{extra} more"] if (extra := leases(lab) - leases_before) > 0 else []
    now = descriptors(processes)
    leaked["open files"] = [
        f"{name}: {now[name] - count} more" for name, count in open_files.items() if now[name] > count
    ]
    leaked["history"] = _excess_history(lab)
    leaked["daemons started anew"] = [n for n, pid in scale.daemons(lab).items() if processes.get(n) != pid]
    return SoakResult(moves, round(elapsed_s, 1), leaked, warm, end, max_growth)


def _move(lab: Lab, target: str) -> None:
    observe.wait_settled(lab, demo.READY_TIMEOUT_S)
    demo.move_pool(lab, target, "soak")


def _quiet_inventory(lab: Lab) -> Inventory:
    """Snapshot kernel objects and etcd keys once the pool has settled and the last move has been cleaned up."""
    observe.wait_settled(lab, demo.READY_TIMEOUT_S)
    time.sleep(LINGER_S)
    return inventory(lab)


def _excess_history(lab: Lab) -> list[str]:
    counts: dict[str, int] = {}
    for key in etcdctl(lab, "get", "--prefix", "--keys-only", BOUNDED_PREFIXES[1]).splitlines():
        pool = key.rpartition("/")[0]
        counts[pool] = counts.get(pool, 0) + 1 if pool else 0
    return [f"{pool}: {count} records" for pool, count in counts.items() if count > HISTORY_LIMIT]


def document_of(result: SoakResult) -> dict[str, Any]:
    """Return the soak test's JSON result."""
    return {
        "schema": 1,
        "bench": "soak",
        "moves": result.moves,
        "took_s": result.took_s,
        "left": {kind: items for kind, items in result.leaked.items() if items},
        "rss_warm_mb": {name: round(mb, 1) for name, mb in result.warm_mb.items()},
        "rss_end_mb": {name: round(mb, 1) for name, mb in result.end_mb.items()},
        "rss_growth": result.growth(),
        "failures": result.failures(),
    }


def report_lines(result: SoakResult) -> Iterable[str]:
    """Format the soak results as text."""
    yield f"{result.moves} moves in {result.took_s:.0f} s"
    for name, factor in sorted(result.growth().items()):
        yield f"{name}: {result.warm_mb[name]:.1f} MB warm, {result.end_mb[name]:.1f} MB at the end, x {factor:.3f}"
    yield from (f"FAILED: {line}" for line in result.failures())
    if not result.failures():
        yield "no leaked rules, routes, nft objects, AllowedIPs, leases, keys or open files"


def command(
    moves: Annotated[int, typer.Option("--moves", min=2, help="Number of moves; must be even.")] = MOVES,
    warm_after: Annotated[int, typer.Option("--warm-after", min=1, help="Moves before the first memory sample.")] = 50,
    json_file: Annotated[Path | None, typer.Option("--json", help="JSON output file.", show_default=False)] = None,
    lab_id: Annotated[
        str | None, typer.Option("--id", help="Name of the lab; random by default.", show_default=False)
    ] = None,
) -> None:
    """Move a pool back and forth and check for leaked rules, routes, keys, leases, files and memory.

    Exits with 0 only if nothing leaked and no daemon's memory grew by more than 5 % after warm-up.

    \b
    Example:
      bgplb lab bench soak --moves 200 --json soak.json
    """
    lab = options.new_lab(lab_id)
    with demo.running_lab(lab):
        result = soak(lab, moves, warm_after)
    if json_file is not None:
        json_file.parent.mkdir(parents=True, exist_ok=True)
        json_file.write_text(json.dumps(document_of(result), indent=2) + "\n", encoding="utf-8")
    for line in report_lines(result):
        print(line)
    if result.failures():
        raise typer.Exit(1)
