"""A backup backend from the packages, with nginx under load. The tests run in order."""

import time

import pytest

from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.sites.backup_site import A, B, BackupSite
from tests.support.sites.home_site import GATEWAYS, SERVER

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

POOL = "expose-tcp-80"


class OpenBackupSite(BackupSite):
    firewall = ()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with OpenBackupSite(tmp_path_factory.mktemp("backup"), tools=["iproute2"], installed=True) as site:
        site.set_up()
        site.start("A", 80)
        site.start("B", 80)
        site.enter(SERVER, "bgplb expose range 192.168.1.240-192.168.1.247")
        site.enter(SERVER, f"bgplb expose 80/tcp --to {A} {HIDDEN} --backup {B}")
        site.wait_healthy()
        yield site


@pytest.mark.timed
def test_the_backup_serves_while_nginx_is_dead_and_the_return_fails_no_request(site):
    with site.clients("load", 80) as load:
        assert site.await_requests(load) == {"A"}
        killed_s = site.kill("A", 80)
        switched_s = site.await_answer(load, "B", killed_s)
        speed.target("seconds until the backup serves", switched_s - killed_s, 5)
        site.await_verdict("DEGRADED", "OnBackupBackend")
        assert f"new connections go to the backup {B}:80" in site.enter(SERVER, "bgplb status", 1)
        assert f"{B}:80 (in use)" in site.enter(SERVER, "bgplb expose list")
        with site.clients("open", 80) as connection:
            site.start("A", 80)
            started_s = time.monotonic()
            assert site.await_answer(load, "A", started_s) - started_s > 10, "the hold-down"
            assert site.await_requests(load) == {"A"}
            site.await_requests(connection)
            assert connection.answers() == {"B"}
        print(f"{len(load.requests(switched_s))} requests since the switch")
        assert load.answers(switched_s) == {"A", "B"}
    site.await_verdict("OK")
    site.enter(SERVER, "bgplb history; bgplb fsm dump --history 5")
    assert [x["what"] for x in site.history()["stories"] if "on_backup" in x] == ["backup backend", "primary backend"]
    assert site.moves() == 0


def test_a_primary_that_only_the_owner_misses_moves_the_pool_and_the_backup_gets_no_client(site):
    owner = site.pool(POOL)["owner"]
    with site.clients("load", 80) as load:
        site[owner].run("ip", "route", "add", "blackhole", A)
        site.wait(lambda: site.pool(POOL)["owner"] != owner, "the move")
        site.await_answer(load, "A", time.monotonic())
        site.enter(SERVER, "bgplb status", 1)
        site[owner].run("ip", "route", "delete", "blackhole", A)
        site.await_verdict("OK")
        assert "B" not in load.answers()
    assert site.moves() == 1


@pytest.mark.timed
def test_it_switches_and_returns_without_etcd_and_a_restarted_agent_keeps_the_choice(site):
    owner = site.pool(POOL)["owner"]
    with site.clients("load", 80) as load:
        site.enter(SERVER, "systemctl stop bgplb-etcd")
        killed_s = site.kill("A", 80)
        switched_s = site.await_answer(load, "B", killed_s)
        speed.target("seconds until the backup serves without etcd", switched_s - killed_s, 5)
        assert "uses its backup backend" in site.enter(owner, "bgplb status || true")
        site.enter(owner, "systemctl kill --kill-whom=main -s KILL bgplb-node-agent; systemctl start bgplb-node-agent")
        assert site.await_requests(load, 200) == {"B"}
        site.start("A", 80)
        site.await_answer(load, "A", time.monotonic())
        assert load.answers(switched_s) == {"A", "B"}
        site.enter(SERVER, "systemctl start bgplb-etcd")
    site.wait_healthy()


def test_connections_to_the_backup_survive_a_power_cut_and_then_the_return(site):
    owner = site.pool(POOL)["owner"]
    with site.clients("load", 80) as load:
        site.await_answer(load, "B", site.kill("A", 80))
        site.await_verdict("DEGRADED", "OnBackupBackend")
        with site.clients("open", 80) as connection:
            site.await_requests(connection)
            site.power_off(owner)
            site.wait(lambda: site.pool(POOL)["owner"] in set(GATEWAYS) - {owner}, "the failover")
            assert site.await_requests(load) == {"B"}
            site.start("A", 80)
            started_s = time.monotonic()
            site.wait(lambda: "A" in load.answers(started_s), "the hold-down, which three failures have doubled", 120)
            site.await_requests(connection)
            assert connection.answers() == {"B"}
    site.enter(SERVER, "bgplb history")
