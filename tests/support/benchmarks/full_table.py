"""Measure power cuts while the edge's BIRD installs a full table. In the control, another host's does. Needs root.

Exits with 1 if the outage or the edge agent's CPU time misses its limit.
"""

import argparse
import os
import sys
import time
from ipaddress import IPv4Address
from itertools import cycle, islice, permutations
from pathlib import Path
from statistics import median

from bgplb_lab import control, demo, minimal, observe, standard
from bgplb_lab.addresses import GATEWAYS, SITES
from bgplb_lab.demo import EDGE
from bgplb_lab.faults import catalog
from bgplb_lab.lab import Lab, new_lab_id
from bgplb_lab.probes import Prober
from bgplb_lab.topology import Profile

CONTROL = "worker-1"
NEXT_HOPS = {CONTROL: GATEWAYS["gw-c"], EDGE: SITES[0].transit}
SOCKET, FIRST_ROUTE = "/run/feed.ctl", IPv4Address("10.128.0.0")
OBSERVED_S, TIMEOUT_S = 5, 180
LIMITS = {"outage (ms)": 1.1, "edge agent's CPU (ms)": 2.0}


def start_feed(lab: Lab, host: str, routes: int) -> None:
    """Start a BIRD that has the table in memory, and whose kernel protocol is off."""
    lines = ["router id 10.255.0.9; protocol device {}", "protocol kernel fib { disabled; ipv4 { export all; }; }"]
    static = (f"route {FIRST_ROUTE + 8 * number}/29 via {NEXT_HOPS[host]};" for number in range(routes))
    lab.path_in(host, "/run/feed.conf").write_text("\n".join([*lines, "protocol static { ipv4;", *static, "}"]))
    lab.run_on(host, "sh", "-c", f"bird -c /run/feed.conf -s {SOCKET} >/dev/null 2>&1", timeout_s=TIMEOUT_S)
    assert f"{routes} of" in ask_feed(lab, host, "show route count")


def ask_feed(lab: Lab, host: str, command: str) -> str:
    return lab.run_on(host, "birdc", "-s", SOCKET, command, timeout_s=TIMEOUT_S)


def replace_daemon_by_static_routes(lab: Lab) -> None:
    """Two BIRDs would delete each other's routes."""
    lab.command(EDGE, {"cmd": "stop", "name": standard.OPERATOR_BIRD.name})
    control.wait_for("its routes to go", lambda: not lab.run_on(EDGE, "ip", "route", "show", "default") or None, 30)
    lab.run_on(EDGE, "ip", "route", "add", "default", "via", SITES[0].transit)
    lab.run_on("transit", "ip", "route", "add", "192.0.2.0/24", "via", SITES[0].address)


def agent_cpu_ms(lab: Lab) -> float:
    services = lab.command(EDGE, {"cmd": "status"})["services"]
    (pid,) = (each["pid"] for each in services if each["name"] == "edge-agent")
    user, system = Path(lab.path_in(EDGE, f"/proc/{pid}/stat")).read_text().rpartition(")")[2].split()[11:13]
    return 1000 * (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def power_cut(lab: Lab, installing: str) -> tuple[float, float]:
    """Return the figures of `LIMITS`."""
    owner = observe.wait_settled(lab, TIMEOUT_S)["owner"]
    prober, before_ms = Prober(lab), agent_cpu_ms(lab)
    ask_feed(lab, installing, "enable fib")
    time.sleep(2)
    catalog.inject(lab, "power-cut", owner)
    time.sleep(OBSERVED_S)
    figures = prober.stop().counts.outage_ms, agent_cpu_ms(lab) - before_ms
    print(f"{installing} installs: outage {figures[0]:.0f} ms, CPU {figures[1]:.0f} ms", flush=True)
    catalog.heal(lab, "power-cut", owner)
    ask_feed(lab, installing, "disable fib")
    control.wait_for("the table to go", lambda: "down" in ask_feed(lab, installing, "show protocols fib") or None, 120)
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--routes", type=int, default=900_000)
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    topology = standard.topology(standard.Options(profile=Profile.WAN, family=standard.Family.IPV4))
    lab = Lab(new_lab_id(), print, minimal.single_replica(topology))
    with demo.running_lab(lab):
        observe.wait_settled(lab, TIMEOUT_S)
        replace_daemon_by_static_routes(lab)
        for host in NEXT_HOPS:
            start_feed(lab, host, options.routes)
        orders = islice(cycle(permutations(NEXT_HOPS)), options.rounds)  # or each case would always cut one gateway
        rounds = [{host: power_cut(lab, host) for host in order} for order in orders]
    failed = False
    for index, (name, limit) in enumerate(LIMITS.items()):
        elsewhere, on_edge = (median(each[host][index] for each in rounds) for host in (CONTROL, EDGE))
        failed |= on_edge > limit * elsewhere
        print(f"{name}: {on_edge:.0f}, {on_edge / elsewhere:.2f} times the control's {elsewhere:.0f}; at most {limit}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
