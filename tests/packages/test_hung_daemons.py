"""docs/watchdog.md on two servers from the packages. The tests share one site, in order."""

import json
import time

import pytest

from tests.packages.home_site import GATEWAYS, SERVER
from tests.packages.several_servers import SECOND, SeveralServers

pytestmark = [pytest.mark.root, pytest.mark.servers, pytest.mark.timeout(900)]

WITHIN_S, PAUSE_S, OUTAGE_S = 60, 90, 45


class Site(SeveralServers):
    def standby(self):
        return next(name for name in GATEWAYS if name != self.owner())

    def main(self, host, *units):
        return {(host, int(self[host].property(f"bgplb-{unit}", "MainPID"))) for unit in units}

    def tunnels(self, host):
        return {(host, int(pid)) for pid in self[host].run("pgrep", "-x", "wireguard-go").split()}

    def killed(self):
        lines = ((name, line) for name in self.hosts for line in self[name].type(KILLS).splitlines())
        return {(name, json.loads(line)["pid"]) for name, line in lines}

    def snapshot(self):
        """What a restart or a move would change."""
        units = "bird", "edge-agent", "etcd", "node-agent", "orchestrator", "server", "sync", "watchdog"
        pids = [self.main(name, *units) | self.tunnels(name) for name in self.hosts]
        return pids, self.killed(), [(pool["owner"], pool["epoch"]) for pool in self.status()["pools"]]

    def all_report(self):
        status = json.loads(self[SERVER].ask("bgplb", "status", "-o", "json").stdout or "{}")
        daemons = (each for kind in ("edges", "gateways", "orchestrators") for each in status.get(kind, ()))
        return [each["agent"] for each in daemons] == ["fresh"] * 6

    def stop(self, processes):
        for host, pid in processes:
            assert pid > 1
            self[host].run("kill", "-STOP", str(pid))

    def freeze(self, processes):
        """Stop the processes. Exactly those must be killed, and the site must recover."""
        before, began = self.killed(), time.monotonic()
        self.stop(processes)
        while not (processes <= self.killed() and self.all_report()):
            assert time.monotonic() - began < WITHIN_S, self.diagnosis()
            time.sleep(1)
        self.wait_served(SERVER, SECOND)
        print(f"recovered from the freeze of {sorted(processes)} in {time.monotonic() - began:.0f} s")
        assert time.monotonic() - began < WITHIN_S
        self.wait_healthy()  # that also waits until a server has been stable for a while
        assert self.killed() - before == processes


KILLS = "journalctl -o cat -u bgplb-watchdog | grep '^{' || true"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("hung")) as made:
        made.boot(SECOND)
        made.set_up_first()
        made.add_server(SECOND)
        assert made.killed() == set()
        yield made


def test_the_watchdog_sees_the_progress_of_each_daemon(site):
    """A stopped process is killed even without that, so the other tests would not notice."""
    for _, pid in site.main(SERVER, "edge-agent", "orchestrator", "sync", "server"):
        assert "progress " in site[SERVER].type(f"cat /proc/{pid}/task/*/comm")
    probes = 2 + len(site.tunnels(SERVER))  # BIRD and etcd
    ((_, pid),) = site.main(SERVER, "watchdog")
    site.wait(lambda: site[SERVER].type(f"ls -l /proc/{pid}/fd/[3-9]").count("socket:") == probes, "the probes")


def test_frozen_agents_and_services_are_restarted_without_loss(site):
    owner = site.owner()
    site[SERVER].type("systemctl restart bgplb-join")
    with site.no_loss(SERVER, SECOND):
        site.freeze(site.main(SERVER, "join", "edge-agent", "sync", "server") | site.main(owner, "node-agent"))
    assert site.owner() == owner
    site.wait(lambda: (SERVER, 0) not in site.main(SERVER, "sync", "server"), "the services", 10)


def test_a_frozen_orchestrator_and_bird_are_restarted_without_loss_and_a_watchdog_is_resumed(site):
    owner, ((host, pid),) = site.owner(), site.main(site.standby(), "watchdog")
    site.stop({(host, pid)})
    with site.no_loss(SERVER, SECOND):
        site.freeze(site.main(SERVER, "orchestrator") | site.main(SECOND, "bird"))
    assert site.owner() == owner
    assert "(stopped)" not in site[host].read(f"/proc/{pid}/status")


def test_a_frozen_etcd_is_restarted_without_loss_and_a_foreign_bird_is_left_alone(site):
    server = site[SERVER]
    server.write("/run/other.conf", "router id 192.0.2.1; protocol device {}\n")
    server.type("systemd-run --unit bird /usr/lib/bgplb/bin/bird -f -c /run/other.conf -s /run/other.ctl")
    site.wait(lambda: "other.ctl" in server.type("ls /run"), "the other BIRD")
    site.stop({(SERVER, int(server.property("bird", "MainPID")))})  # it stays so, and `killed` would list it
    with site.no_loss(SERVER, SECOND):
        site.freeze(site.main(SERVER, "etcd"))


def test_frozen_tunnels_and_the_owners_bird_are_restarted(site):
    site.freeze(site.tunnels(SERVER) | site.tunnels(site.standby()) | site.main(site.owner(), "bird"))


def test_the_status_names_what_was_restarted(site):
    warnings = [each for each in site.status()["warnings"] if (each["host"], each["kind"]) == (SERVER, "hung")]
    assert all(any(name in each["detail"] for each in warnings) for name in ("bgplb edge-agent", "etcd"))


def test_a_paused_host_and_a_lost_quorum_restart_and_move_nothing(site):
    """The first server has etcd's only voter. Its clocks go on."""
    before, freezer = site.snapshot(), site[SERVER].group / "cgroup.freeze"
    freezer.write_text("1")
    try:
        time.sleep(PAUSE_S)
    finally:
        freezer.write_text("0")
    site.wait_healthy()
    time.sleep(10)  # two more checks
    assert site.snapshot() == before


def test_daemons_that_lose_etcd_or_start_without_it_are_not_killed(site):
    before = site.killed()
    site[SERVER].type("systemctl stop bgplb-etcd")
    site[SECOND].type("systemctl restart bgplb-orchestrator bgplb-edge-agent; systemctl restart --no-block bgplb-etcd")
    time.sleep(OUTAGE_S)
    site[SERVER].type("systemctl start bgplb-etcd")
    site.wait_healthy()
    assert site.killed() == before
    for name in site.hosts:
        assert "makes no progress" not in site[name].type("journalctl -o cat -u 'bgplb-*'")


def test_the_watchdog_ends_with_the_last_daemon(site):
    site.enter(name := site.standby(), "bgplb reset --yes")
    site.wait(lambda: "bgplb-watchdog" not in site[name].type("ls /run"), "the watchdog's end")
