"""Faults of the server hit every tunnel, so a move cannot help and would only reset connections."""

import os
import signal
import time
from contextlib import contextmanager, suppress

import pytest
from bgplb_lab import control
from bgplb_lab.conditions import Conditions
from bgplb_lab.demo import EDGE
from bgplb_lab.faults.services import processes_in
from bgplb_lab.home import PUBLIC

from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.lab.busy_connections import BusyConnections
from tests.support.lab.home import ECHO, home_lab
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab]

SERVER = (EDGE, "etcd-1", "orch-1")
OWNERS = {443: "gw-a", 80: "gw-b"}
MANY_PAUSES_S = (0.2, 0.4, 0.7, 1, 1.4, 1.8, 2.1, 2.4, 2.7, 3, 3.3, 3.6, 3.9, 4.5, 5, 6, 7, 9, 12, 25)


@pytest.fixture(scope="module")
def site():
    with home_lab("server", network=Conditions(rtt_ms=30)) as lab:
        for port in OWNERS:
            done = lab.expose(f"{port}/tcp", "--to", ECHO, HIDDEN)
            assert done.returncode == 0, done.stdout + done.stderr
        yield lab


@pytest.fixture
def lab(site):
    """Each gateway owns a pool, so it does not matter which of them looks worse."""
    site.wait_until_ok(85)
    for port, gateway in OWNERS.items():
        if site.owner(f"expose-tcp-{port}") != gateway:
            done = site.bgplb("pool", "move", f"expose-tcp-{port}", "--to", gateway, "--alone", "--reason", "test")
            assert done.returncode == 0, done.stdout + done.stderr
    site.wait_until_ok()
    return site


@contextmanager
def dropping(lab, match="", hook="prerouting"):
    chain = f"chain lost {{ type filter hook {hook} priority -400; {match} drop; }}"
    lab.run_on(EDGE, "nft", "-f", "-", stdin=f"table inet fault {{\n{chain}\n}}\n")
    try:
        yield
    finally:
        lab.run_on(EDGE, "nft", "delete table inet fault")


@contextmanager
def paused(lab):
    """As during a snapshot of a virtual machine: nothing runs on the server, and packets to it are lost."""
    pids = [pid for host in SERVER for pid in processes_in(lab.pid(host))]

    def send(number):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    try:
        send(signal.SIGSTOP)
        with dropping(lab):
            yield
    finally:
        send(signal.SIGCONT)


@contextmanager
def nothing_moves(lab):
    def assignments():
        return {pool["name"]: (pool["owner"], pool["epoch"]) for pool in lab.status()["pools"]}

    before, connections = assignments(), [BusyConnections(lab, PUBLIC, port, timeout_s=120) for port in OWNERS]
    try:
        yield
        lab.wait_until_ok(85)
    finally:
        survived = [each.survived() for each in connections]
    assert assignments() == before, lab.bgplb("history").stdout
    assert all(survived)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "pauses_s", [(2.7, 3.3, 7), pytest.param(MANY_PAUSES_S, marks=pytest.mark.chaos)], ids=["three", "twenty"]
)
def test_pauses_of_the_server_move_nothing(lab, pauses_s):
    for seconds in pauses_s:
        with nothing_moves(lab):
            with paused(lab):
                time.sleep(seconds)
            until(lambda: all(map(lab.ask, OWNERS)), "both pools to answer", 30)


@pytest.mark.parametrize(
    "match",
    [
        'oifname "bgplb-g*" meta length > 1000',
        'oifname "bgplb-g*" tcp dport 443 tcp flags syn',
        pytest.param("meta l4proto udp", marks=pytest.mark.chaos),
    ],
    ids=["large packets", "new connections", "all tunnels"],
)
def test_a_firewall_rule_on_the_server_moves_nothing(lab, match):
    def all_fail():
        return not any(gateway["ready"] for gateway in lab.status()["gateways"]) or None

    with nothing_moves(lab), dropping(lab, match, "postrouting"):
        control.wait_for("every gateway to fail", all_fail, 60)


@pytest.mark.timed
@pytest.mark.parametrize(
    "seconds", [7, pytest.param(0.5, marks=pytest.mark.chaos), pytest.param(25, marks=pytest.mark.chaos)]
)
def test_an_owner_that_dies_during_a_pause_is_replaced(lab, seconds):
    with paused(lab):
        lab.power_off(OWNERS[443])
        time.sleep(seconds)
    resumed_s = time.monotonic()
    try:
        until(lab.ask, "the standby to answer", 30)
        speed.target(f"seconds until served after a pause of {seconds} s", time.monotonic() - resumed_s, 8)
    finally:
        lab.power_on(OWNERS[443])
