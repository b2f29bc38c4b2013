"""Telemetry of a whole site: N packets sent are N counted, and a path's delay and loss appear as its RTT and loss."""

import re
from typing import Any

import pytest
from bgplb_lab import addresses, control
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE, OWNER, move_pool
from bgplb_lab.faults import catalog as faults
from bgplb_lab.lab import Lab

from tests.support.lab.leak_scanner import METRICS, PORTS
from tests.support.lab.lifecycle import lab_options
from tests.support.lab.status import wait_status
from tests.support.waiting import until

RTT_MS, LOSS_EACH_WAY, STANDBY = 60, 15, "gw-b"
OPTIONS = lab_options(network=Conditions(rtt_ms=RTT_MS))
SEND = """\
import socket, sys, time
address, port, count = sys.argv[1:]
sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(int(count)):
    sock.sendto(bytes(100), (address, int(port)))
    time.sleep(0.002)
time.sleep(1)  # a reply to a closed socket would cause an ICMP error, which is a packet too
"""
WITHIN_S = 90.0

pytestmark = [pytest.mark.alone, pytest.mark.chaos, pytest.mark.timeout(240)]


def send(lab: Lab, address: str, count: int) -> None:
    lab.run_on("client", lab.programs.python, "-c", SEND, address, str(addresses.UDP_PORT), str(count))


def metrics(lab: Lab, host: str) -> dict[str, float]:
    url = f"http://127.0.0.1:{PORTS[lab.host(host).role]}/metrics"
    text = lab.run_on(host, lab.programs.python, "-c", METRICS, url)
    return {name: float(value) for name, value in re.findall(r"^(bgplb_\S+) (\S+)$", text, re.M)}


def traffic(lab: Lab) -> dict[str, int]:
    """The pool's counters, summed over the hosts of a kind, as `edge packets in ipv4`."""
    found: dict[str, int] = {}
    for host in (EDGE, OWNER, STANDBY):
        for name, value in metrics(lab, host).items():
            if match := re.match(r'bgplb_(\w+)_pool_(\w+)_total{direction="(\w+)",family="(\w+)"', name):
                key = " ".join(match.groups())
                found[key] = found.get(key, 0) + int(value)
    return found


def tunnel(status: dict[str, Any], gateway: str) -> Any:
    return status["edges"][0]["tunnels"][gateway]


def test_traffic_metrics_count_packets_exactly_across_a_pool_move(whole_lab: Lab, healthy: dict[str, Any]) -> None:
    lab = whole_lab
    wait_status(lab, "the first reports", lambda s: all(host["traffic"] for host in (*s["edges"], *s["gateways"])))
    before = control.wait_for("all series", lambda: found if len(found := traffic(lab)) == 22 else None, WITHIN_S, 0.5)
    send(lab, addresses.SERVICE, 300)
    send(lab, addresses.SERVICE_IPV6, 200)
    move_pool(lab, STANDBY, "a test")
    send(lab, addresses.SERVICE, 100)
    send(lab, "192.0.2.11", 7)  # no service has this address
    inbound = before["edge packets in ipv4"] + before["edge packets in ipv6"] + 607
    wait_status(lab, "the new report", lambda status: status["pools"][0]["traffic"]["inbound"]["packets"] == inbound)
    wait_status(lab, "the drops", lambda status: status["pools"][0]["traffic"]["owner"]["inbound"]["drops"] == 7)
    increase = {key: value - before[key] for key, value in traffic(lab).items() if value != before[key]}
    replies = {
        "packets out ipv4": 400,
        "packets out ipv6": 200,
        "bytes out ipv4": 400 * 128,
        "bytes out ipv6": 200 * 148,
    }
    ipv6 = {"packets in ipv6": 200, "bytes in ipv6": 200 * 148}
    assert increase == {
        **{f"{host} {key}": value for host in ("edge", "gateway") for key, value in (replies | ipv6).items()},
        "edge packets in ipv4": 407,
        "edge bytes in ipv4": 407 * 128,
        "gateway packets in ipv4": 400,
        "gateway bytes in ipv4": 400 * 128,
        "gateway dropped_packets in ipv4": 7,
    }
    for host, socket in (("orch-1", ()), (EDGE, ("--socket", f"/run/bgplb/{EDGE}.agent.sock"))):
        print(lab.run_on(host, "sh", "-c", '"$@" || true', "-", lab.programs.bgplb, "status", "-o", "wide", *socket))


def test_tunnel_telemetry_shows_delay_packet_loss_and_a_gateway_power_cut(
    whole_lab: Lab, healthy: dict[str, Any]
) -> None:
    lab = whole_lab
    up = {"bgp": "Established", "bfd": "Up"}.items()
    clean = tunnel(
        wait_status(lab, "sessions", lambda s: tunnel(s, STANDBY)["rtt_ms"] and up <= tunnel(s, STANDBY).items()),
        STANDBY,
    )
    assert RTT_MS <= clean["rtt_ms"] < 2 * RTT_MS and clean["loss_percent"] < 5 and clean["handshake_age_s"] < 180

    faults.inject(lab, "loss", STANDBY, str(LOSS_EACH_WAY))  # 28 % of round trips
    lossy = wait_status(lab, "the loss", lambda status: 20 < (tunnel(status, STANDBY)["loss_percent"] or 0) < 45)
    assert tunnel(lossy, OWNER)["loss_percent"] < 5
    print(clean, tunnel(lossy, STANDBY))
    faults.heal(lab, "loss", STANDBY, str(LOSS_EACH_WAY))

    faults.inject(lab, "power-cut", STANDBY)
    down = {"bfd": "Down", "rtt_ms": None, "loss_percent": None}.items()
    wait_status(lab, "silence", lambda s: down <= tunnel(s, STANDBY).items() and not s["gateways"][1]["traffic"])
    established = f'bgplb_tunnel_bgp_state{{gateway="{OWNER}",state="Established"}}'
    until(lambda: metrics(lab, EDGE)[established], "the owner's session", WITHIN_S, 0.5)
    found = metrics(lab, EDGE)
    assert found[f'bgplb_tunnel_bgp_state{{gateway="{STANDBY}",state="Established"}}'] == 0
    assert f'bgplb_probe_loss_ratio{{gateway="{STANDBY}"}}' not in found
