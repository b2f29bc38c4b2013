"""Measure an idle default installation with five exposures, and then one power cut of the owner. Needs root."""

import argparse
import json
import os
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.packages.home_site import GATEWAYS, PUBLIC, SERVER, SERVICE
from tests.packages.quick_start import PRINTED_JOIN, QuickStart

DAY_S = 86400
MONTH_S = 30 * DAY_S
DIRECTIONS = {"up": ("saddr", "daddr"), "down": ("daddr", "saddr")}
TRAFFIC = {"tunnel": "udp", "etcd": "tcp"}
MORE_PORTS = (80, 2222, 8080, 8443)
LONGEST_SILENCE = """
import contextlib, socket, sys, time
answered = [time.monotonic()]
while time.monotonic() < answered[0] + 6:
    with contextlib.suppress(OSError), socket.create_connection((sys.argv[1], 443), 0.1):
        answered.append(time.monotonic())
print(max(later - earlier for earlier, later in zip(answered, [*answered[1:], time.monotonic()])))
"""


class Site(QuickStart):
    on_disk = (SERVER,)  # the kernel does not count writes to memory

    def set_up(self, packages: Path | None) -> None:
        self.install_packages(packages)
        self.enter(SERVER, "bgplb init --open-firewall")
        self.in_parallel(lambda host: self.enter(host.name, f"{PRINTED_JOIN} --open-firewall"), GATEWAYS)
        for port in MORE_PORTS:
            self.listen(self.service, port)
        for port in (443, *MORE_PORTS):
            self.enter(SERVER, f"bgplb expose {port}/tcp --to {SERVICE}:{port}")
        self.wait_healthy()


def by_program(site: Site, host: str, read: Callable[[Path], float]) -> Counter[str]:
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


def traffic(site: Site, seconds: float) -> dict[str, float]:
    """Bytes per second, with IP headers, to and from the server, by gateway, kind and direction."""
    rules = "; ".join(
        f"ip {near} {site.addresses[name]} ip {far} {PUBLIC} ip protocol {protocol} "
        f'counter comment "{name} {kind} {direction}"'
        for name in GATEWAYS
        for kind, protocol in TRAFFIC.items()
        for direction, (near, far) in DIRECTIONS.items()
    )
    site.router.run("nft", f"table ip usage {{ chain c {{ type filter hook forward priority 0; {rules}; }}; }}")
    time.sleep(seconds)
    listing = json.loads(site.router.run("nft", "-j", "list table ip usage"))["nftables"]
    counted = (item["rule"] for item in listing if "rule" in item)
    return {rule["comment"]: rule["expr"][-1]["counter"]["bytes"] / seconds for rule in counted}


def report(site: Site, seconds: float) -> None:
    """Leave the site idle for `seconds`, and print the figures."""
    readers = cpu_s, partial(field, "io", "write_bytes")
    before = {(host, read): by_program(site, host, read) for host in site.hosts for read in readers}
    rates = traffic(site, seconds)
    used = {key: by_program(site, *key) - earlier for key, earlier in before.items()}
    rates |= {f"{name} in all": sum(rate for key, rate in rates.items() if key.startswith(name)) for name in GATEWAYS}
    for name, rate in rates.items():
        print(f"{name:<42}{rate:7.0f} B/s {rate * MONTH_S / 1e9:6.1f} GB in 30 days")
    for host in site.hosts:
        cpu, written = (used[host, read] for read in readers)
        pss, rss = (by_program(site, host, partial(field, "smaps_rollup", name)) for name in ("Pss", "Rss"))
        for name in pss:
            memory = f"{pss[name] * 1024 / 1e6:5.0f} MB PSS {rss[name] * 1024 / 1e6:5.0f} MB RSS"
            disk = f" {written[name] / seconds * DAY_S / 1e9:6.2f} GB written a day" if host in site.on_disk else ""
            print(f"{host:<7}{name:<35}{cpu[name] / seconds * 100:6.2f} % of a core {memory}{disk}")
    assert site.served()


def report_power_cut(site: Site) -> None:
    """Print the longest time between two new connections of a client that tries every 0.1 s."""
    owner = site.owner()
    with ThreadPoolExecutor() as pool:
        silence = pool.submit(site.client.run, sys.executable, "-I", "-S", "-c", LONGEST_SILENCE, PUBLIC)
        time.sleep(1)
        site.power_off(owner)
    print(f"power cut of the owner, {owner}: no new connection for {float(silence.result()):.2f} s")
    assert site.served()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="idle time")
    parser.add_argument("--settle", type=float, default=60, help="seconds to wait before that")
    parser.add_argument("--packages", type=Path, help="the output of 'make packages'; by default they are built")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, Site(Path(folder)) as measured:
        measured.set_up(options.packages)
        time.sleep(options.settle)
        report(measured, options.seconds)
        report_power_cut(measured)
