"""Disturb installed sites in ways that must harm no connection, move no pool and send no message. Needs root.

Each case has a site of its own, and all run at once. Exits with 1 if any of that happens.
"""

import argparse
import asyncio
import random
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.support.sites import built
from tests.support.sites.echo_site import Clients, EchoSite, installed, meanwhile
from tests.support.sites.home_site import SERVER, Line

LINES = {
    "stalls": Line(40),
    "loss": Line(160, jitter_percent=50),
    "uplink": Line(40, rate_mbit=10, queue_ms=400),
}
STALLS_S, LOSS_PERCENT = (0.2, 0.5), 5
PAUSE_S = 2, 12
"""A stall lengthens the timeouts for 10 s, so that the next makes no detour."""
LOSS = f"""table ip loss {{ chain c {{
  type filter hook forward priority 0; numgen random mod 100 < {LOSS_PERCENT} drop
}}; }}"""
LONG_CONNECTIONS, TRANSFERS, TRANSFER_BYTES = 10, 2, 2_000_000
LOGS = built.REPOSITORY / "build/stalls"


class Result(NamedTuple):
    stalls_s: list[float]
    detours: int
    connections: int
    broken: list[str]
    moves: int
    messages: list[str]


def stall_at_random(site: EchoSite, seconds: float, lengths_s: list[float]) -> None:
    """Stop the owner, the line and the server, and drop the owner's packets. A busy machine lengthens these stalls."""

    def freeze(host: str, is_stalled: bool) -> None:
        (site[host].group / "cgroup.freeze").write_text(str(int(is_stalled)))

    owner, end_s = site.owner(), time.monotonic() + seconds
    kinds: dict[str, Callable[[bool], object]] = {
        "owner stopped": partial(freeze, owner),
        "owner's packets dropped": lambda is_stalled: site.set_plugged(owner, not is_stalled),
        "line stopped": lambda is_stalled: site.emulator.send_signal(signal.SIGSTOP if is_stalled else signal.SIGCONT),
        "server stopped": partial(freeze, SERVER),
    }
    while time.monotonic() < end_s:
        name, set_stalled = random.choice([*kinds.items()])
        length_s = random.choice(STALLS_S)
        print(time.strftime("%T"), name, length_s)
        began_s = time.monotonic()
        set_stalled(True)
        try:
            time.sleep(length_s)
        finally:
            set_stalled(False)
        lengths_s.append(time.monotonic() - began_s)
        print(f"  over after {lengths_s[-1]:.2f} s")
        time.sleep(random.uniform(*PAUSE_S))


async def disturb(site: EchoSite, case: str, seconds: float, stalls: list[float]) -> Clients:
    clients, forever = Clients(site), sys.maxsize
    load = [clients.datagrams(0.02), clients.connections(0.1, requests=10)]
    load += [clients.converse(forever) for _ in range(LONG_CONNECTIONS)]
    if case == "loss":
        site.router.run("nft", LOSS)
    elif case == "uplink":
        load += [clients.converse(forever, pause_s=0, size=TRANSFER_BYTES) for _ in range(TRANSFERS)]
    action = partial(stall_at_random, site, seconds, stalls) if case == "stalls" else partial(time.sleep, seconds)
    await meanwhile(action, *load)
    return clients


def measure(packages: Path, case: str, seconds: float) -> Result:
    with installed(packages, LINES[case], LOGS / f"{case}.log") as site:
        site.start_receiver()
        site.enter(SERVER, f"bgplb notify add {site.web.url}")
        moves, told, stalls = site.moves(), len(site.web.events("/hook")), []
        clients = asyncio.run(disturb(site, case, seconds, stalls))
        messages = [str(event) for event in site.web.events("/hook")[told:]]
        site.enter(SERVER, "bgplb history; journalctl -u bgplb-edge-agent -o short-precise | tail -n 300")
        return Result(stalls, site.detours(), len(clients.connected_s), clients.broken, site.moves() - moves, messages)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", choices=list(LINES), default=list(LINES))
    parser.add_argument("--seconds", type=float, default=1200, help="for each case")
    options = parser.parse_args()
    LOGS.mkdir(parents=True, exist_ok=True)
    folder = built.packages()[0].parent
    # Hosts are named by process. A worker that waited for a second task would outlive a SIGTERM.
    with ProcessPoolExecutor(len(options.cases), max_tasks_per_child=1) as pool:
        runs = {case: pool.submit(measure, folder, case, options.seconds) for case in options.cases}
        results = {case: run.result() for case, run in runs.items()}
    for case, each in results.items():
        print(
            f"{case}: {len(each.stalls_s)} stalls of up to {max(each.stalls_s, default=0):.2f} s, "
            f"{each.detours} detours, {len(each.broken)} of {each.connections} connections broken, "
            f"{each.moves} moves, {len(each.messages)} messages",
            *each.broken[:10],
            *each.messages,
            sep="\n  ",
        )
    return int(any(each.broken or each.moves or each.messages for each in results.values()))


if __name__ == "__main__":
    sys.exit(main())
