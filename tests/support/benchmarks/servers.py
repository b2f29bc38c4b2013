"""Measure an idle default installation with five exposures, and then a power cut of the owner. Needs root."""

import argparse
import json
import os
import re
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.support.benchmarks import tunnel_packets
from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE
from tests.support.sites.several_servers import ADDRESSES, SeveralServers

DAY_S = 86400
MONTH_S = 30 * DAY_S
DIRECTIONS = {"up": ("saddr", "daddr"), "down": ("daddr", "saddr")}
TRAFFIC = {"tunnel": "udp", "etcd": "tcp"}
IDLE, AWAKE, MIXED = "idle", "awake", "mixed"
SAMPLE_S = 10
"""Shorter than an agent stays awake, so that no wake-up is missed."""
MORE_PORTS = (80, 2222, 8080, 8443)
Usage = Counter[tuple[str, str]]
"""Amounts by resource and consumer."""
SECONDS = "time", "site"
LONGEST_SILENCE = """
import contextlib, socket, sys, threading, time
answered = [time.monotonic()]
def connect(began):  # it gives up before the SYN is repeated
    with contextlib.suppress(OSError), socket.create_connection((sys.argv[1], 443), 0.9):
        answered.append(began)
while (now := time.monotonic()) < answered[0] + 8:
    threading.Thread(target=connect, args=[now]).start()
    time.sleep(0.05)
time.sleep(1)
answered.sort()
print(max(later - earlier for earlier, later in zip(answered, [*answered[1:], now])))
"""


class MeasuredSite(SeveralServers):
    on_disk = (SERVER,)  # the kernel does not count writes to memory

    def set_up(self, packages: Path | None, servers: int) -> None:
        self.servers = list(ADDRESSES)[:servers]
        if others := self.servers[1:]:
            self.boot(*others, packages=packages)
        else:
            self.install_packages(packages)
        self.init_and_join()
        for port in MORE_PORTS:
            self.listen(self.service, port)
        for port in (443, *MORE_PORTS):
            self.enter(SERVER, f"bgplb expose {port}/tcp --to {SERVICE}:{port}")
        self.wait_healthy()
        for name in others:
            self.add_server(name)
        if others:
            self.start_receiver()
            self.enter(SERVER, f"bgplb notify add {self.web.url}")

    def pace(self) -> str:
        """Whether all agents are IDLE or AWAKE according to their heartbeats, or else MIXED."""
        idle = self.idle_daemons()
        if idle >= len(self.servers) + len(GATEWAYS):
            return IDLE
        return MIXED if idle else AWAKE


def by_program(site: MeasuredSite, host: str, read: Callable[[Path], float]) -> Counter[str]:
    """Add up what `read` finds in the /proc folder of each process in the host's bgplb and etcd units."""
    found, units = Counter[str](), site[host].group / "system.slice"
    for unit in (*units.glob("etcd.service"), *units.glob("bgplb*.service")):
        for pid in (unit / "cgroup.procs").read_text().split():
            with suppress(FileNotFoundError, ProcessLookupError):  # such as an nft that has just ended
                process = Path("/proc", pid)
                found[f"{unit.stem}: {(process / 'comm').read_text().strip()}"] += read(process)
    found["in all"] = found.total()
    return found


def field(file: str, name: str, process: Path) -> int:
    return sum(map(int, re.findall(rf"^{name}: +(\d+)", (process / file).read_text(), re.MULTILINE)))


def cpu_s(process: Path) -> float:
    """CPU time of a process and of its children that have ended."""
    ticks = (process / "stat").read_text().rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def install_counters(site: MeasuredSite) -> None:
    """Count the bytes, with IP headers, to and from the servers, by gateway, kind and direction."""
    servers = ", ".join(ADDRESSES.values())
    rules = "; ".join(
        f"ip {near} {site.addresses[name]} ip {far} {{ {servers} }} ip protocol {protocol} "
        f'counter comment "{name} {kind} {direction}"'
        for name in GATEWAYS
        for kind, protocol in TRAFFIC.items()
        for direction, (near, far) in DIRECTIONS.items()
    )
    site.router.run("nft", f"table ip usage {{ chain c {{ type filter hook forward priority 0; {rules}; }}; }}")


def read_counters(site: MeasuredSite) -> Usage:
    listing = json.loads(site.router.run("nft", "-j", "list table ip usage"))["nftables"]
    found = Usage({SECONDS: time.monotonic()})
    for rule in (item["rule"] for item in listing if "rule" in item):
        for name in (rule["comment"], f"{rule['comment'].split()[0]} in all"):
            found["traffic", name] += rule["expr"][-1]["counter"]["bytes"]
    for host in site.hosts:
        for what, read in (("cpu", cpu_s), ("written", partial(field, "io", "write_bytes"))):
            found.update({(what, f"{host} {name}"): value for name, value in by_program(site, host, read).items()})
    return found


def measure(site: MeasuredSite, seconds: float, settle_s: float) -> dict[str, Usage]:
    """Return the usage by pace, once the site has been idle for `seconds` in all, or `settle_s` after it could have."""
    install_counters(site)
    used = defaultdict[str, Usage](Usage)
    end_s = time.monotonic() + seconds + settle_s
    with tunnel_packets.open_capture(site[GATEWAYS[0]].pid) as capture, ThreadPoolExecutor() as pool:
        earlier_pace = site.pace()
        earlier = read_counters(site)
        while used[IDLE][SECONDS] < seconds and time.monotonic() < end_s:
            kinds = tunnel_packets.count(capture, SAMPLE_S)
            query = pool.submit(site.pace)
            while not query.done():  # or the capture's buffer would overflow
                kinds += tunnel_packets.count(capture, 0.1)
            later = read_counters(site)
            pace = earlier_pace if query.result() == earlier_pace else MIXED
            used[pace] += later - earlier
            used[pace].update({("traffic", f"{GATEWAYS[0]} tunnel: {kind}"): size for kind, size in kinds.items()})
            print(f"{pace}, load {os.getloadavg()[0]:.1f}", flush=True)
            earlier_pace = query.result()
            earlier = later
    return used


def report_traffic(used: dict[str, Usage]) -> None:
    total_s = sum(usage[SECONDS] for usage in used.values())
    for pace in (AWAKE, IDLE):
        seconds = used[pace][SECONDS]
        print(f"{pace} for {seconds:.0f} s, {seconds / total_s:.0%} of the time since the set-up")
        rates = {name: size / seconds for (what, name), size in used[pace].items() if what == "traffic"}
        for name, rate in sorted(rates.items()):
            print(f"{name:<42}{rate:7.0f} B/s {rate * MONTH_S / 1e9:6.1f} GB in 30 days")


def report_programs(site: MeasuredSite, usage: Usage) -> None:
    for host in site.hosts:
        pss, rss = (by_program(site, host, partial(field, "smaps_rollup", name)) for name in ("Pss", "Rss"))
        for name in pss:
            cpu, written = (usage[what, f"{host} {name}"] / usage[SECONDS] for what in ("cpu", "written"))
            memory = f"{pss[name] * 1024 / 1e6:5.0f} MB PSS {rss[name] * 1024 / 1e6:5.0f} MB RSS"
            disk = f" {written * DAY_S / 1e9:6.2f} GB written a day" if host in site.on_disk else ""
            print(f"{host:<9}{name:<35}{cpu * 100:6.2f} % of a core {memory}{disk}")


def report_power_cut(site: MeasuredSite) -> None:
    """Print the longest time between two new connections of a client at each server that tries every 50 ms."""
    site.wait_served(*site.servers)
    owner = site.owner()
    client = partial(site.client.run, sys.executable, "-I", "-S", "-c", LONGEST_SILENCE)
    print(f"power cut of the owner, {owner}, while the site is {site.pace()}, at load {os.getloadavg()[0]:.1f}")
    with ThreadPoolExecutor() as pool:
        silences = {name: pool.submit(client, ADDRESSES[name]) for name in site.servers}
        time.sleep(2)
        site.power_off(owner)
    for name, silence in silences.items():
        print(f"{name}: no new connection for {float(silence.result()):.2f} s")
    site.wait_served(*site.servers)


def report(site: MeasuredSite, seconds: float, settle_s: float) -> None:
    used = measure(site, seconds, settle_s)
    report_traffic(used)
    assert used[IDLE][SECONDS], f"the site was never idle\n{site.diagnosis()}"
    report_programs(site, used[IDLE])
    report_power_cut(site)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, choices=range(1, len(ADDRESSES) + 1), default=1)
    parser.add_argument("--seconds", type=float, default=120, help="idle time")
    parser.add_argument("--settle", type=float, default=120, help="the most seconds to wait while it is not idle")
    parser.add_argument("--packages", type=Path, help="the output of 'make packages'; by default they are built")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, MeasuredSite(Path(folder)) as measured:
        measured.set_up(options.packages, options.servers)
        report(measured, options.seconds, options.settle)
