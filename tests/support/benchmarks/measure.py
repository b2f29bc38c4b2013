"""Run every measurement of docs/reference/benchmarks.md at one commit: `make measure`.

Each one's output goes to build/measurements/COMMIT/NAME.log, beside a description of the machine. Measurements that
have a log there are skipped, so an interrupted series can be continued. Named ones are always run.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from bgplb_lab.pauses import stolen_ms

from tests.support.repository.sources import REPOSITORY

BENCH, TEST = "bgplb lab bench", "pytest -q -s -m 'chaos or not chaos'"
CUTS = f"{BENCH} failover --runs 5"
MEASUREMENTS = {
    "one-server": "python -m tests.support.benchmarks.servers --seconds 90",
    "cuts": "python -m tests.support.benchmarks.cuts --rtt 40 --lone --baseline",
    "cuts-by-rtt": "python -m tests.support.benchmarks.cuts --rtt 0 90 160",
    "cuts-two-servers": "python -m tests.support.benchmarks.cuts --rtt 40 --two-servers",
    "stalls": "python -m tests.support.benchmarks.stalls",
    "failover": f"{BENCH} failover --runs 20",
    "without-etcd": f"{CUTS} --without etcd",
    "edges": f"{CUTS} --edges 2",
    "pools": f"{CUTS} --pools 1000",
    "lan": f"{BENCH} failover --runs 10 --profile lan",
    "rtt-300": f"{CUTS} --rtt 300 --jitter 10",
    "full-table": "python -m tests.support.benchmarks.full_table",
    "saturated": f"{BENCH} saturated --seconds 60 --queue 1000 --direction up",
    "rivals": f"{BENCH} rivals --runs 20",
    "demo": "bgplb lab demo --network wan",
    "connections": f"{TEST} tests/e2e/keep_connections/test_connections.py -k every_placement",
    "pods": f"{BENCH} pods --profile wan --runs 3",
    "tenants": f"{BENCH} tenants --real-time --profile wan --runs 3",
    "throughput": f"{BENCH} throughput --expose",
    "sync": f"{BENCH} throughput --pools 1 --case connections --case sync --no-peers",
    "spread": f"{TEST} tests/e2e/route_prefixes/test_spread_paths.py -k uplinks",
    "instructions": f"{BENCH} instructions",
    "edge-instructions": "python -m tests.support.benchmarks.paired instructions",
    "open-connections": "python -m tests.support.benchmarks.paired outage",
    "commands": "python -m tests.support.benchmarks.exposure_costs folder",
    "one-more": "python -m tests.support.benchmarks.exposure_costs site",
    "resting": "python -m tests.support.benchmarks.resting --seconds 90",
    "three-servers": "python -m tests.support.benchmarks.servers --servers 3 --seconds 90 --settle 300",
    "resting-servers": "python -m tests.support.benchmarks.resting --servers 3 --scanned --seconds 90",
    "startup": "python -m tests.support.benchmarks.startup",
    "dns": f"{TEST} tests/e2e/add_servers/test_dns.py",
}


def git(*words):
    return subprocess.run(["git", *words], cwd=REPOSITORY, capture_output=True, text=True, check=True).stdout.strip()


def describe_host():
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    return f"{os.cpu_count()} x {model[1] if model else os.uname().machine}, {memory_gib:.0f} GiB, {os.uname().release}"


def measure(name, log):
    """Run one measurement and return its exit code. The log gets its final name only once it is complete."""
    program, *arguments = shlex.split(MEASUREMENTS[name])
    began_s, steal_ms, draft = time.monotonic(), stolen_ms(), log.with_suffix(".running")
    with draft.open("w") as out:
        print(f"$ {MEASUREMENTS[name]}", file=out, flush=True)
        argv = [Path(sys.executable).with_name(program), *arguments]
        environment = os.environ | {"BGPLB_BENCHMARK": "1"}  # see tests/support/speed.py
        code = subprocess.run(argv, cwd=REPOSITORY, stdout=out, stderr=out, check=False, env=environment).returncode
        result = f"exit code {code} after {time.monotonic() - began_s:.0f} s, {stolen_ms() - steal_ms} ms stolen"
        print(result, file=out)
    draft.replace(log)
    print(f"{name}: {result}", flush=True)
    return code


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(MEASUREMENTS))
    names = parser.parse_args().names
    if unknown := [name for name in names if name not in MEASUREMENTS]:
        parser.error(f"unknown: {', '.join(unknown)}; choose from {', '.join(MEASUREMENTS)}")
    if git("status", "--porcelain", "--untracked-files=no"):
        parser.error("commit your changes first: the figures are filed under the commit")
    folder = REPOSITORY / "build/measurements" / git("rev-parse", "--short", "HEAD")
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "machine.txt").write_text(describe_host() + "\n")
    print(f"{describe_host()}; writing to {folder}", flush=True)
    due = names or [name for name in MEASUREMENTS if not (folder / f"{name}.log").exists()]
    return int(any([measure(name, folder / f"{name}.log") for name in due]))  # noqa: C419 - run them all


if __name__ == "__main__":
    sys.exit(main())
