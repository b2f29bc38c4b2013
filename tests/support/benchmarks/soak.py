"""Run the README's site from the packages under traffic, moves, link cuts and renewals, and print what grows.

    python -m tests.support.benchmarks.soak [--minutes N] [--packages FOLDER]

It needs root. Slopes are least-squares fits over each half of the run. The exit code is 1 if a step failed or a
process was restarted. The hosts' journals and histories, and the site's messages, are kept in build/soak.
"""

import argparse
import json
import re
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from statistics import linear_regression

from tests.support.repository.sources import REPOSITORY
from tests.support.sites.home_site import GATEWAYS, SERVER, ip
from tests.support.sites.several_servers import SeveralServers

EVIDENCE = REPOSITORY / "build/soak"
STEP_S, CONNECTIONS_PER_S, CUT_S = 60, 5, 10
DAEMONS = ("bird", "edge-agent", "etcd", "node-agent", "orchestrator")
"""The units that run all the time."""
SENDER = f"{SERVER} orchestrator python3"
"""The orchestrator replaces the heartbeats' sender every hour."""


class SoakedSite(SeveralServers):
    def move(self):
        for pool in (each for each in self.status()["pools"] if each["standby"]):
            self[SERVER].ask("bgplb", "pool", "move", pool["name"], "--to", pool["standby"], "--reason", "soak")

    def renew(self):
        for name in (SERVER, *GATEWAYS):
            self[name].run("bgplb", "renew", "--force")

    def cut(self):
        ip(self.router, f"link set {(owner := self.owner())} nomaster")
        time.sleep(CUT_S)
        ip(self.router, f"link set {owner} master lan")

    def rest(self):
        """Let the site become idle."""

    def connect_until(self, stop, counts):
        while not stop.wait(1 / CONNECTIONS_PER_S):
            counts["connections"] += 1
            with suppress(OSError), self.connect(SERVER, 443, 2) as connection:
                counts["served"] += connection.recv(100).startswith(b"service")

    def processes(self):
        """Yield each process of the daemons' units, with its anonymous memory in kB and its descriptors."""
        for host, unit in ((host, unit) for host in self.hosts.values() for unit in DAEMONS):
            for file in host.group.rglob(f"bgplb-{unit}.service/cgroup.procs"):
                for folder in (Path("/proc", pid) for pid in file.read_text().split()):
                    with suppress(OSError, TypeError):  # it has ended
                        memory = int(re.search(r"RssAnon:\s+(\d+)", (folder / "status").read_text())[1])
                        name = f"{host.name} {unit} {(folder / 'comm').read_text().strip()}"
                        yield (name, folder.name), memory, len(list((folder / "fd").iterdir()))

    def log_bytes(self):
        return {name: int(host.type("journalctl -q -o cat | wc -c")) for name, host in self.hosts.items()}


def slopes(points):
    """Return the growth per hour in the first and in the second half, as text."""
    halves = points[: len(points) // 2], points[len(points) // 2 :]
    return " ".join(f"{linear_regression(*zip(*half, strict=True)).slope * 3600:+9.1f}" for half in halves)


def soak(site, minutes):
    memory, descriptors, logs = defaultdict(list), defaultdict(list), defaultdict(list)
    counts, stop, began_s = Counter(), threading.Event(), time.monotonic()
    threading.Thread(target=site.connect_until, args=(stop, counts), daemon=True).start()
    site.callback(stop.set)
    steps = cycle([site.move, site.renew, site.cut, site.rest, site.rest])
    for minute, step in zip(range(1, minutes + 1), steps, strict=False):
        try:
            step()
        except Exception as error:  # noqa: BLE001 - the slopes are still wanted
            counts["failed steps"] += 1
            print(f"minute {minute}: {step.__name__} failed: {error}", flush=True)
        counts[step.__name__] += 1
        time.sleep(max(0, began_s + minute * STEP_S - time.monotonic()))
        for process, kilobytes, count in site.processes():
            memory[process].append((time.monotonic(), kilobytes))
            descriptors[process].append((time.monotonic(), count))
        for name, size in site.log_bytes().items():
            logs[name].append((time.monotonic(), size / 1000))
        whole = {name: points[-1][1] for (name, _), points in memory.items() if len(points) == minute}
        if minute == 1:
            print("kB of:", ", ".join(whole))
        print(f"minute {minute}, {time.strftime('%T')}, {step.__name__}:", *whole.values(), flush=True)
    lasting = [process for process, points in memory.items() if len(points) >= 4]
    print(f"{'process':<38}{'kB':>8} {'kB/h in each half':>19} {'fds':>5} {'fds/h in each half':>19}")
    for each in lasting:
        size, count = memory[each], descriptors[each]
        print(f"{each[0]:<38}{size[-1][1]:>8} {slopes(size)} {count[-1][1]:>5} {slopes(count)}")
    for name, points in logs.items():
        print(f"{name + ' journal':<38}{points[-1][1]:>8.0f} {slopes(points)}")
    restarted = sorted({name for name, pid in lasting if len(memory[name, pid]) < minutes} - {SENDER})
    print(dict(counts), "restarted:", restarted)
    return bool(restarted or counts["failed steps"])


def keep_evidence(site, messages):
    for host in site.hosts.values():
        host.save_evidence(EVIDENCE)
    (EVIDENCE / "messages.json").write_text(json.dumps(messages, indent=2))
    print("messages:", *(each["title"] for each in messages), sep="\n  ")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=int, default=120, choices=range(10, 1441), metavar="10..1440")
    parser.add_argument("--packages", type=Path, help="default: build this checkout's")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, SoakedSite(Path(folder)) as site:
        site.install_packages(options.packages)
        site.set_up_first()
        site.start_receiver()
        site.enter(SERVER, f"bgplb notify add {site.web.url}/hook; bgplb notify add --heartbeat {site.web.url}/ping")
        try:
            has_failed = soak(site, options.minutes)
        finally:
            keep_evidence(site, [each.json for each in site.web.at("/hook")])
        site.wait_healthy()
        return has_failed


if __name__ == "__main__":
    sys.exit(main())
