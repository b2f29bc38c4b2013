"""Drains, moves and upgrades keep 200 connections each to a LAN host and to a gateway. The tests share one site."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.built import rebuild
from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE
from tests.support.sites.kept_connections import ECHO, connect, echoes
from tests.support.sites.quick_start import QuickStart, get_page

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

ON_GATEWAY, ON_LAN = PORTS = 7001, 7002
EACH = 200
ALL = dict.fromkeys(PORTS, EACH)
SAFE = "carries nothing: safe to reboot"
NEW_TUNNELS = "cd /usr/local/bin; cp /usr/lib/bgplb/libexec/wireguard-go .; echo >>wireguard-go"


class Connections:
    """Open connections to each of PORTS."""

    def __init__(self, site):
        self.by_port = {port: [connect(site, port) for _ in range(EACH)] for port in PORTS}
        assert self.count(echoes) == ALL

    def count(self, test):
        with ThreadPoolExecutor(50) as threads:
            counts = {port: sum(threads.map(test, each)) for port, each in self.by_port.items()}
        print(f"{test.__name__}: {counts}", flush=True)
        return counts

    def close(self):
        for connection in (x for each in self.by_port.values() for x in each):
            connection.close()


def is_reset(connection):
    """Whether a client that sends nothing learns that its connection is lost."""
    with suppress(TimeoutError):
        try:
            connection.recv(1)
        except ConnectionResetError:
            return True
    return False


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with QuickStart(tmp_path_factory.mktemp("resets"), tools=["nftables"], installed=True) as made:
        for host in (made.service, *(made[name] for name in GATEWAYS)):
            made._start(host, "-c", ECHO, "7000")
        made._start(made.service, "-m", "http.server", "8080", cwd=tmp_path_factory.mktemp("web"))
        made.init_and_join()
        made.on_each(GATEWAYS, "ufw allow 7000/tcp")
        made.enter(SERVER, f"bgplb expose {ON_GATEWAY}/tcp --to gateway:7000 --wait 0")
        made.enter(SERVER, f"bgplb expose {ON_LAN}/tcp --to {SERVICE}:7000 {HIDDEN} --wait 0")
        made.wait_healthy()
        yield made


@pytest.fixture
def owner(site):
    """The gateway that has all pools."""
    first = site.owner()
    for pool in (each for each in site.status()["pools"] if each["owner"] != first):
        site.enter(SERVER, f"bgplb pool move {pool['name']} --to {first} --alone --reason test")
    site.wait_healthy()
    yield first
    for gateway in (each["name"] for each in site.status()["gateways"] if each["drained"]):
        site.enter(SERVER, f"bgplb gateway undrain {gateway} --reason test")
    site.wait_healthy()


@pytest.fixture
def connections(site, owner):
    made = Connections(site)
    yield made
    made.close()


def test_a_drain_keeps_them_and_is_safe_only_when_they_have_ended(site, owner, connections):
    drain, left = f"bgplb gateway drain {owner} --reason test", f"{owner} still answers {2 * EACH} open connections"
    said = site.enter(SERVER, f"{drain} --timeout 8")
    assert left in said and SAFE not in said
    assert connections.count(echoes) == ALL
    assert left in site.enter(SERVER, f"{drain} --connections wait --timeout 1", ExitCode.TIMED_OUT)
    site.enter(SERVER, f"timeout --signal=INT 3 {drain} --connections wait", 124)
    assert left in site.enter(SERVER, "bgplb history")
    counts = re.findall(r"^bgplb_pool_remaining_connections\S+ (\d+)", get_page(site[SERVER], "/metrics")[1], re.M)
    assert counts == [str(EACH)] * 2
    assert connections.count(echoes) == ALL
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(site.enter, SERVER, f"{drain} --connections wait --timeout 60")
        connections.close()
        assert SAFE in waiting.result()
    assert "connections finished" in site.enter(SERVER, "bgplb history")


def test_remaining_connections_are_no_fault_and_end_on_request(site, owner, connections):
    move = f"bgplb pool move expose-tcp-{ON_LAN} --to {site.standby()} --reason test"
    assert f"{owner} still answers {EACH} open connections" in site.enter(SERVER, move)
    assert f"A failure of {owner} resets" in site.enter(SERVER, "bgplb status --wait 30")
    assert connections.count(echoes) == ALL
    assert f"ended {EACH} open connections" in site.enter(SERVER, f"{move} --connections end")
    assert SAFE in site.enter(SERVER, f"bgplb gateway drain {owner} --reason test --connections end")
    assert connections.count(is_reset) == ALL
    assert site.enter(SERVER, "bgplb history").count("connections reset") == 2


def test_an_upgrade_keeps_them_and_moves_nothing(site, connections, tmp_path):
    before = site.epochs()
    site.install_packages(rebuild(tmp_path))
    site.on_each((SERVER, *GATEWAYS), "bgplb upgrade")
    assert (connections.count(echoes), site.epochs()) == (ALL, before)


def test_a_new_wireguard_go_waits_for_them_and_a_new_bird_need_not(site, owner, connections):
    site.enter(owner, NEW_TUNNELS)
    assert "did not replace wireguard-go" in site.enter(owner, "bgplb upgrade --timeout 10")
    site.enter(owner, "systemctl restart bgplb-bird")
    site.wait_healthy()
    assert connections.count(echoes) == ALL and site.owner() != owner
    connections.close()
    assert "did not" not in site.enter(owner, "bgplb upgrade")
    assert site.enter(owner, "bgplb upgrade --dry-run") == "nothing to restart\n"


def test_the_failover_test_keeps_a_connection_open(site):
    site.enter(SERVER, f"bgplb expose 80/tcp --to {SERVICE}:8080 {HIDDEN}")
    site.wait_healthy()
    said = site.enter(SERVER, "bgplb verify failover expose-tcp-80")
    assert said.count("from before that move still works") == 2 and "warning" not in said
