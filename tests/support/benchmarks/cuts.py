"""Measure what clients notice when the owner of an installed site is cut off, beside the previous release. Needs root.

All sites run at once, and take turns for their cuts. Two cores carry three sites. Exits with 1 if a median misses
its limit.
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
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from threading import Barrier, Lock
from typing import NamedTuple

from tests.support.sites import built
from tests.support.sites.echo_site import Clients, EchoSite, installed, longest_gap_ms, meanwhile
from tests.support.sites.home_site import SERVER, Line
from tests.support.sites.several_servers import THIRD
from tests.support.sites.upgrading import released_packages

BASELINE, BASELINE_RTT_MS = "0.7.0", 40
UDP, TCP, LONE, CPU = "busy, UDP (ms)", "busy, new connections (ms)", "lone handshake (ms)", "edge agent, % of a core"
BUSY_LIMITS_MS = {0: 110, 40: 220, 160: 450}
MAX_RATIO, MAX_LONE_MS, MAX_MORE_CPU = 0.27, 250, 4.0
MAX_TWO_SERVERS_RATIO = 1.15
DATAGRAM_INTERVAL_S, CONNECTION_INTERVAL_S = 0.005, 0.02
OBSERVED_S, CPU_SPAN_S = 1.3, 20
SETTLE_S = 17
LOGS = built.REPOSITORY / "build/cuts"
Figures = dict[str, list[float]]


class Case(NamedTuple):
    """What one site measures."""

    release: str
    rtt_ms: int
    client: str
    more_servers: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "-".join([self.release, f"{self.rtt_ms}ms", self.client, *["two-servers"] * bool(self.more_servers)])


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


def measure(packages: Path, case: Case, cuts: int, pause_s: float, ready: Barrier, turn: Lock) -> Figures:
    figures: Figures = defaultdict(list)
    cut = cut_while_busy if case.client == "busy" else cut_before_connecting
    try:
        with installed(packages, Line(case.rtt_ms), LOGS / f"{case}.log", case.more_servers) as site:
            ready.wait()
            for _ in range(cuts):
                owner = site.owner()
                time.sleep(pause_s)
                with turn:
                    found = asyncio.run(cut(site, owner))
                print(found)
                for figure, value in found.items():
                    figures[figure].append(value)
                site.wait(lambda owner=owner: site.owner() != owner, "the failover", interval_s=1)
                site.set_plugged(owner, True)
                time.sleep(SETTLE_S)  # polling meanwhile would take the CPU from the other sites
                # Not the status OK: repeated cuts start flap damping, which delays no failover.
                site.wait(lambda: all(each["ready"] for each in site.status()["gateways"]), "a standby", interval_s=2)
            if (case.rtt_ms, case.client) == (BASELINE_RTT_MS, "busy"):
                before_s = site.edge_cpu_s()
                asyncio.run(busy(site, lambda: time.sleep(CPU_SPAN_S)))
                figures[CPU].append(100 * (site.edge_cpu_s() - before_s) / CPU_SPAN_S)
            site.enter(SERVER, "journalctl -u bgplb-edge-agent -o short-precise | grep detour || true")
    finally:
        ready.abort()
    return figures


def limits(results: dict[Case, Figures]) -> Iterator[tuple[str, float, float]]:
    """Yield each check's name, its median and its limit."""
    medians = {case: {name: statistics.median(each) for name, each in found.items()} for case, found in results.items()}
    baseline = medians.pop(Case(BASELINE, BASELINE_RTT_MS, "busy"), None)
    for case, ours in medians.items():
        if case.client == "lone":
            yield f"{case}: {LONE}", ours[LONE], MAX_LONE_MS
        elif case.rtt_ms in BUSY_LIMITS_MS and not case.more_servers:
            yield f"{case}: {UDP}", ours[UDP], BUSY_LIMITS_MS[case.rtt_ms]
        if case.more_servers and (alone := medians.get(case._replace(more_servers=()))):
            yield f"{case}: {UDP}, divided by one server's", ours[UDP] / alone[UDP], MAX_TWO_SERVERS_RATIO
        if baseline and CPU in ours:
            yield f"{case}: {UDP}, divided by {BASELINE}'s", ours[UDP] / baseline[UDP], MAX_RATIO
            yield f"{case}: {CPU}, more than {BASELINE}'s", ours[CPU] - baseline[CPU], MAX_MORE_CPU


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rtt", type=int, nargs="*", default=[], help="in ms; a busy site for each")
    parser.add_argument("--cuts", type=int, default=20, help="on each site")
    parser.add_argument("--pause", type=float, default=0, help="seconds before each cut; after 70 the tunnels rest")
    parser.add_argument("--lone", action="store_true", help="a site at 40 ms whose only client connects after the cut")
    parser.add_argument("--baseline", action="store_true", help=f"a busy site of {BASELINE} at 40 ms")
    parser.add_argument("--two-servers", action="store_true", help="a busy site with two servers at 40 ms")
    options = parser.parse_args()
    LOGS.mkdir(parents=True, exist_ok=True)
    cases = [Case("this", rtt_ms, "busy") for rtt_ms in options.rtt]
    cases += [Case("this", BASELINE_RTT_MS, "lone")] * options.lone
    cases += [Case("this", BASELINE_RTT_MS, "busy", (THIRD,))] * options.two_servers
    sites = dict.fromkeys(cases, built.packages()[0].parent)
    if options.baseline:
        with tempfile.TemporaryDirectory() as scratch:
            sites[Case(BASELINE, BASELINE_RTT_MS, "busy")] = released_packages(BASELINE, Path(scratch))
    # Hosts are named by process. A worker that waited for a second task would outlive a SIGTERM.
    with multiprocessing.Manager() as manager, ProcessPoolExecutor(len(sites), max_tasks_per_child=1) as pool:
        shared = options.cuts, options.pause, manager.Barrier(len(sites)), manager.Lock()
        runs = {case: pool.submit(measure, packages, case, *shared) for case, packages in sites.items()}
        results = {case: run.result() for case, run in runs.items()}
    print(f"{'site':<28}{'figure':<30}{'median':>8}{'worst':>8}")
    for case, figures in results.items():
        for figure, values in figures.items():
            print(f"{case!s:<28}{figure:<30}{statistics.median(values):8.1f}{max(values):8.1f}")
    checks = list(limits(results))
    for name, value, limit in checks:
        print(f"{'ok' if value <= limit else 'FAILED':<8}{name}: {value:.2f}, at most {limit}")
    return int(any(value > limit for _, value, limit in checks))


if __name__ == "__main__":
    sys.exit(main())
