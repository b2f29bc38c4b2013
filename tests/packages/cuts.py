"""Measure what clients notice when the owner of an installed site is cut off, beside the previous release. Needs root.

All sites run at once, and take turns for their cuts. Exits with 1 if a median misses its limit.
"""

import argparse
import asyncio
import multiprocessing
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from threading import Barrier, Lock

from tests.packages import built
from tests.packages.echo_site import Clients, EchoSite, installed, longest_gap_ms, meanwhile
from tests.packages.home_site import Line
from tests.packages.upgrading import released_packages

BASELINE, BASELINE_RTT_MS = "0.7.0", 40
UDP, TCP, LONE, CPU = "busy, UDP (ms)", "busy, new connections (ms)", "lone handshake (ms)", "edge agent, % of a core"
BUSY_LIMITS_MS = {0: 110, 40: 220, 160: 450}
MAX_RATIO, MAX_LONE_MS, MAX_MORE_CPU = 0.27, 250, 4.0
DATAGRAM_INTERVAL_S, CONNECTION_INTERVAL_S = 0.005, 0.02
OBSERVED_S, CPU_SPAN_S = 1.3, 20
LOGS = built.REPOSITORY / "build/cuts"
Figures = dict[str, list[float]]


async def busy(site: EchoSite, action) -> Clients:
    clients = Clients(site)
    await meanwhile(action, clients.datagrams(DATAGRAM_INTERVAL_S), clients.connections(CONNECTION_INTERVAL_S))
    return clients


async def cut_while_busy(site: EchoSite, owner: str) -> dict[str, float]:
    def cut() -> None:
        time.sleep(0.7 + 0.3 * random.random())
        site.set_plugged(owner, False)
        time.sleep(OBSERVED_S)

    clients = await busy(site, cut)
    ended_s = time.monotonic()
    in_flight_s = site.line.rtt_ms / 1000
    return {
        UDP: longest_gap_ms(clients.datagrams_s, ended_s - in_flight_s),
        TCP: longest_gap_ms(clients.connected_s, ended_s),
    }


async def cut_before_connecting(site: EchoSite, owner: str) -> dict[str, float]:
    site.set_plugged(owner, False)
    await asyncio.sleep(0.05 * random.random())
    clients, began_s = Clients(site), time.monotonic()
    await clients.converse(1, pause_s=0)
    assert not clients.broken, clients.broken
    return {LONE: 1000 * (clients.connected_s[0] - began_s)}


def measure(packages: Path, name: str, rtt_ms: int, cuts: int, pause_s: float, ready: Barrier, turn: Lock) -> Figures:
    figures: Figures = defaultdict(list)
    try:
        with installed(packages, Line(rtt_ms), LOGS / f"{name}-{rtt_ms}.log") as site:
            ready.wait()
            kinds = [cut_while_busy, *[cut_before_connecting] * (rtt_ms == BASELINE_RTT_MS)]
            for cut in kinds * cuts:
                owner = site.owner()
                time.sleep(pause_s)
                with turn:
                    found = asyncio.run(cut(site, owner))
                print(found)
                for figure, value in found.items():
                    figures[figure].append(value)
                site.wait(lambda owner=owner: site.owner() != owner, "the failover", interval_s=1)
                site.set_plugged(owner, True)
                site.wait_healthy()
            if rtt_ms == BASELINE_RTT_MS:
                before_s = site.edge_cpu_s()
                asyncio.run(busy(site, lambda: time.sleep(CPU_SPAN_S)))
                figures[CPU].append(100 * (site.edge_cpu_s() - before_s) / CPU_SPAN_S)
    finally:
        ready.abort()
    return figures


def limits(own: dict[int, Figures], baseline: Figures | None) -> list[tuple[str, float, float]]:
    """Return each check's name, its median and its limit."""
    median = statistics.median
    checks = [(f"{rtt} ms: {UDP}", median(own[rtt][UDP]), BUSY_LIMITS_MS[rtt]) for rtt in own if rtt in BUSY_LIMITS_MS]
    if ours := own.get(BASELINE_RTT_MS):
        checks.append((LONE, median(ours[LONE]), MAX_LONE_MS))
    if ours and baseline:
        checks += [
            (f"{name} / {BASELINE}", median(ours[name]) / median(baseline[name]), MAX_RATIO) for name in (UDP, TCP)
        ]
        checks.append((f"{CPU}, more than {BASELINE}", ours[CPU][0] - baseline[CPU][0], MAX_MORE_CPU))
    return checks


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rtt", type=int, nargs="+", default=[0, 40, 90, 160], help="in ms; a site for each")
    parser.add_argument("--cuts", type=int, default=20, help="of each kind")
    parser.add_argument("--pause", type=float, default=0, help="seconds before each cut; after 70 the tunnels rest")
    parser.add_argument("--alone", action="store_true", help=f"without {BASELINE}")
    options = parser.parse_args()
    LOGS.mkdir(parents=True, exist_ok=True)
    folder = built.packages()[0].parent
    sites = {("this", rtt_ms): folder for rtt_ms in options.rtt}
    if not options.alone:
        with tempfile.TemporaryDirectory() as scratch:
            sites[BASELINE, BASELINE_RTT_MS] = released_packages(BASELINE, Path(scratch))
    with multiprocessing.Manager() as manager, ProcessPoolExecutor(len(sites)) as pool:  # hosts are named by process
        shared = options.cuts, options.pause, manager.Barrier(len(sites)), manager.Lock()
        runs = {site: pool.submit(measure, packages, *site, *shared) for site, packages in sites.items()}
        results = {site: run.result() for site, run in runs.items()}
    print(f"{'site':<15}{'figure':<30}{'median':>8}{'worst':>8}")
    for (name, rtt_ms), figures in results.items():
        for figure, values in figures.items():
            print(f"{f'{name}, {rtt_ms} ms':<15}{figure:<30}{statistics.median(values):8.1f}{max(values):8.1f}")
    baseline = results.pop((BASELINE, BASELINE_RTT_MS), None)
    checks = limits({rtt_ms: figures for (_, rtt_ms), figures in results.items()}, baseline)
    for name, value, limit in checks:
        print(f"{'ok' if value <= limit else 'FAILED':<8}{name}: {value:.2f}, at most {limit}")
    return int(any(value > limit for _, value, limit in checks))


if __name__ == "__main__":
    sys.exit(main())
