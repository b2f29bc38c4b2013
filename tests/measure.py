"""Run every measurement of docs/benchmarks.md at one commit: `make measure`.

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

from tests.style.sources import REPOSITORY

BENCH, TEST = "bgplb lab bench", "pytest -q -s -m 'chaos or not chaos'"
CUTS = f"{BENCH} failover --runs 5"
MEASUREMENTS = {
    "failover": f"{BENCH} failover --runs 15",
    "demo": "bgplb lab demo --network wan",
    "without-etcd": f"{CUTS} --without etcd",
    "edges": f"{CUTS} --edges 2",
    "edges-without-etcd": f"{CUTS} --edges 2 --per-edge --without etcd",
    "edges-moves": f"{TEST} tests/lab/test_lab_edges.py -k hundred",
    "lan": f"{BENCH} failover --runs 10 --profile lan",
    "lan-steady": f"{BENCH} steady --profile lan --seconds 600",
    "rivals": f"{BENCH} rivals --runs 5",
    "rivals-lan": f"{BENCH} rivals --runs 3 --profile lan",
    **{f"pools-{n}": f"{BENCH} failover --pools {n} --runs {runs}" for n, runs in ((1000, 3), (10_000, 1))},
    **{name: f"{BENCH} {name}" for name in ("throughput", "instructions", "conntrack", "idle")},
    "throughput-expose": f"{BENCH} throughput --expose",
    "throughput-list": f"{BENCH} throughput --expose --deny-ranges 50000 --no-peers",
    "loaded": f"{BENCH} loaded --runs 2",
    "loaded-light": f"{BENCH} loaded --runs 3 --flow-rate 1000 --bulk 30",
    "blips": f"{BENCH} blips --runs 10",
    **{f"rtt-{rtt}": f"{CUTS} --rtt {rtt} --jitter 10" for rtt in (40, 300)},
    **{f"saturated-{way}": f"{BENCH} saturated --seconds 60 --queue 1000 --direction {way}" for way in ("up", "down")},
    "tenants": f"{BENCH} tenants --runs 3",
    "tenants-real-time": f"{BENCH} tenants --real-time --profile wan --runs 3",
    "connections": f"{TEST} tests/lab/test_lab_connections.py -k every_placement",
    "long-lists": f"{TEST} tests/lab/test_lab_long_lists.py -k thousand",
    "fail2ban": f"{TEST} tests/lab/test_lab_long_lists.py -k hundred",
    "spread": f"{TEST} tests/lab/test_lab_spread.py -k 'thousand or power_cut'",
    "spread-uplinks": f"{TEST} tests/lab/test_lab_spread_paths.py -k uplinks",
    "upgrade": f"{TEST} tests/lab/test_lab_upgrade.py -k 'not kubernetes'",
    "quick-start": "pytest -q -s -m system tests/lab/test_lab_quick_start.py",
    "dns": f"{TEST} tests/packages/test_dns.py",
    "server-states": f"{TEST} tests/packages/test_server_states.py",
    "one-server": "python -m tests.packages.figures --seconds 90",
    "resting": "python -m tests.packages.resting --baseline 0.6.0 --seconds 108",
    "resting-servers": "python -m tests.packages.resting --servers 3 --scanned --seconds 90",
    "soak": "python -m tests.packages.soak",
    "three-servers": "python -m tests.packages.figures --servers 3 --seconds 320",
    "restore": "pytest -q -s -m system tests/packages/test_restore.py",
    "notifications": f"{TEST} tests/lab/test_lab_notify.py",
    "services": "python -m tests.kubernetes.figures",
    "pods-outbound": f"{TEST} tests/lab/test_lab_pods_outbound.py",
    "pods-failover": f"{CUTS} --pods",
    "pods": f"{BENCH} pods --profile wan --runs 3",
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
        environment = os.environ | {"BGPLB_BENCHMARK": "1"}  # see tests/speed.py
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
