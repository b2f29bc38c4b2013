"""Measure an idle default installation: the server's memory, and each gateway's traffic with the server. Needs root."""

import argparse
import json
import re
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.packages.home_site import GATEWAYS, SERVER
from tests.packages.quick_start import QuickStart

MONTH_S = 30 * 86400
DIRECTIONS = {"up": "saddr", "down": "daddr"}
TRAFFIC = {"tunnel": "udp", "etcd": "tcp"}


def memory(site: QuickStart, field: str) -> Counter[str]:
    """Megabytes of one field of smaps_rollup by program, for all processes in the server's bgplb and etcd units."""
    found, units = Counter[str](), site[SERVER].group / "system.slice"
    for unit in (units / "etcd.service", *units.glob("bgplb*.service")):
        for pid in (unit / "cgroup.procs").read_text().split():
            with suppress(FileNotFoundError, ProcessLookupError):  # such as an nft that has just ended
                rollup, program = (Path(f"/proc/{pid}/{name}").read_text() for name in ("smaps_rollup", "comm"))
                (kib,) = re.findall(rf"^{field}: +(\d+)", rollup, re.MULTILINE)
                found[f"{unit.stem}: {program.strip()}"] += int(kib) * 1024 / 1e6
    return found


def traffic(site: QuickStart, seconds: float) -> dict[str, float]:
    """Bytes per second, with IP headers, that the home router forwards, by gateway, kind and direction."""
    rules = "; ".join(
        f'ip {side} {site.addresses[name]} ip protocol {protocol} counter comment "{name} {kind} {direction}"'
        for name in GATEWAYS
        for kind, protocol in TRAFFIC.items()
        for direction, side in DIRECTIONS.items()
    )
    site.router.run("nft", f"table ip usage {{ chain c {{ type filter hook forward priority 0; {rules}; }}; }}")
    time.sleep(seconds)
    listing = json.loads(site.router.run("nft", "-j", "list table ip usage"))["nftables"]
    counted = (item["rule"] for item in listing if "rule" in item)
    return {rule["comment"]: rule["expr"][-1]["counter"]["bytes"] / seconds for rule in counted}


def report(site: QuickStart, seconds: float) -> None:
    """Leave the site idle for `seconds`, and print the figures."""
    rates = traffic(site, seconds)
    rates |= {f"{name} in all": sum(rate for key, rate in rates.items() if key.startswith(name)) for name in GATEWAYS}
    for name, rate in rates.items():
        print(f"{name:<36}{rate:7.0f} B/s {rate * MONTH_S / 1e9:6.1f} GB in 30 days")
    pss, rss = memory(site, "Pss"), memory(site, "Rss")
    pss["server in all"], rss["server in all"] = pss.total(), rss.total()
    for name in pss:
        print(f"{name:<36}{pss[name]:7.0f} MB PSS {rss[name]:5.0f} MB RSS")
    assert site.served()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120, help="idle time")
    idle_s = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as folder, QuickStart(Path(folder)) as measured:
        measured.install_packages()
        measured.play()
        measured.wait_healthy()
        report(measured, idle_s)
