"""docs/design/watchdog.md on two servers from the packages. The tests share one site, in order."""

import json
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from tests.support.internals import CA_PATH, JOIN_PORT, Keys
from tests.support.notify.receivers import HttpReceiver, inside
from tests.support.sites.home_site import CLIENT, GATEWAYS, PUBLIC, SERVER
from tests.support.sites.several_servers import SECOND, SeveralServers

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

WITHIN_S, PAUSE_S, OUTAGE_S = 60, 90, 45
KILLS = "journalctl -o cat -u bgplb-watchdog | grep '^{' || true"
FIREWALL = "table inet host { chain forward { type filter hook forward priority 0; policy drop; }; }"
METRICS = "http://127.0.0.1:2381"
GET = """
import ssl, sys, urllib.request
print(urllib.request.urlopen(sys.argv[1], timeout=3, context=ssl._create_unverified_context()).read().decode())
"""


class FreezableSite(SeveralServers):
    def main(self, host, *units):
        return {(host, int(self[host].property(f"bgplb-{unit}", "MainPID"))) for unit in units}

    def tunnels(self, host):
        return {(host, int(pid)) for pid in self[host].run("pgrep", "-x", "wireguard-go").split()}

    def killed(self, hosts=()):
        lines = ((name, line) for name in hosts or self.hosts for line in self[name].type(KILLS).splitlines())
        return {(name, json.loads(line)["pid"]) for name, line in lines}

    def snapshot(self):
        """What a restart or a move would change."""
        units = "bird", "edge-agent", "etcd", "firewall", "node-agent", "orchestrator", "server", "sync", "watchdog"
        pids = [self.main(name, *units) | self.tunnels(name) for name in self.hosts]
        return pids, self.killed(), [(pool["owner"], pool["epoch"]) for pool in self.status()["pools"]]

    def get(self, host, url):
        command = ["nsenter", f"--target={self[host].pid}", "--net", sys.executable, "-I", "-S", "-c", GET, url]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def has(self, host, condition):
        return self[host].ask("sh", "-c", condition).returncode == 0

    def entry(self, kind, name):
        return next(each for each in self.status()[kind] if each["name"] == name)

    def reaches_gateways(self, server):
        seen = self.entry("edges", server)["gateways"].values()
        return [(each["session"], each["probe"]) for each in seen] == [("up", "passing")] * len(GATEWAYS)

    def commits(self):
        with suppress(AssertionError):
            return self.run_etcdctl(SERVER, "--command-timeout 2s put /test written")
        return ""

    def wait_probed(self):
        """Wait until the first server's watchdog is connected to etcd, BIRD and each wireguard-go."""
        for path in ("/run/bgplb-etcd/health.sock", "/run/bgplb/bird.ctl"):
            self.wait(lambda path=path: path in self[SERVER].run("ss", "-x", "state", "established"), path)
        ((_, pid),), count = self.main(SERVER, "watchdog"), 2 + len(self.tunnels(SERVER))
        self.wait(lambda: self.has(SERVER, f"[ $(ls -l /proc/{pid}/fd/[3-9] | grep -c socket:) = {count} ]"), "probes")

    def stop(self, processes):
        for host, pid in processes:
            assert pid > 1
            self[host].run("kill", "-STOP", str(pid))

    @contextmanager
    def frozen(self, processes, works, repair=None):
        """Stop the processes; the block may give them work. `works` must fail until exactly they are restarted.

        The status must be OK in the same time or, if the test has a second fault, in as long after its `repair`.
        """
        before, began = self.killed(), time.monotonic()

        def wait(condition, limit_s):
            while not condition():
                assert time.monotonic() - began < limit_s, self.diagnosis()
                time.sleep(1)
            took_s = time.monotonic() - began
            assert took_s < limit_s
            return took_s

        def is_ok():
            verdict = json.loads(self[SERVER].ask("bgplb", "status", "-o", "json").stdout or "{}").get("verdict", {})
            awaited[:] = verdict.get("reasons") or awaited
            return verdict.get("word") == "OK"

        self.stop(processes)
        yield
        time.sleep(max(began + 12 - time.monotonic(), 0))
        assert not works(), "this does not depend on the frozen process"
        killed_s = wait(lambda: processes <= self.killed({host for host, _ in processes}), WITHIN_S)
        works_s, awaited = wait(works, WITHIN_S), []
        if repair:
            repair()
        ok_s = wait(is_ok, WITHIN_S + (works_s if repair else 0))
        print(f"killed after {killed_s:.0f} s, working after {works_s:.0f} s, OK after {ok_s:.0f} s; awaited {awaited}")
        self.wait_served(SERVER, SECOND)
        assert self.killed() - before == processes


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with FreezableSite(tmp_path_factory.mktemp("hung"), installed=True) as made:
        made.boot(SECOND)
        made[SERVER].run("/usr/lib/bgplb/bin/nft", FIREWALL)
        made.set_up_first()
        made.add_server(SECOND)
        assert made.killed() == set()
        yield made


def test_the_watchdog_sees_the_progress_of_each_daemon(site):
    """A stopped process is killed even without that, so the other tests would not notice."""
    for _, pid in site.main(SERVER, "edge-agent", "orchestrator", "sync", "server", "firewall"):
        assert "progress " in site[SERVER].type(f"cat /proc/{pid}/task/*/comm")
    site.wait_probed()


def test_a_frozen_node_agent_configures_bird_and_reports_again(site):
    owner, file = site.owner(), "/run/bgplb/bird/bird.conf"

    def works():
        return site.has(owner, f"test -s {file}") and site.entry("gateways", owner)["agent"] == "fresh"

    with site.no_loss(SERVER, SECOND), site.frozen(site.main(owner, "node-agent"), works):
        site[owner].run("rm", file)
    assert site.owner() == owner


def test_a_frozen_join_endpoint_answers_again_and_a_watchdog_is_resumed(site):
    ((host, pid),) = site.main(site.standby(), "watchdog")
    answers = partial(site.get, host, f"https://{PUBLIC}:{JOIN_PORT}{CA_PATH}")
    site.wait(answers, "the endpoint's start")
    with site.frozen(site.main(SERVER, "join"), answers):
        site.stop({(host, pid)})
    assert "(stopped)" not in site[host].read(f"/proc/{pid}/status")


def test_a_frozen_sync_service_copies_manifests_again(site):
    with site.frozen(site.main(SECOND, "sync"), lambda: site.has(SECOND, "grep -r '# a remark' /etc/bgplb/manifests")):
        site[SERVER].type("set -- /etc/bgplb/manifests/*.yaml; echo '# a remark' >>$1")


def test_a_frozen_server_service_copies_receivers_again(site):
    web = site.enter_context(inside(site.client.pid, HttpReceiver, None, CLIENT))
    with site.frozen(site.main(SECOND, "server"), lambda: site.has(SECOND, "grep /ping /etc/bgplb/notifications.yaml")):
        site.enter(SERVER, f"bgplb notify add --heartbeat {web.url}/ping")


def test_a_frozen_firewall_service_restores_its_rules_again(site):
    nft, chain = "/usr/lib/bgplb/bin/nft", "chain inet host forward"
    with site.frozen(site.main(SERVER, "firewall"), lambda: site.has(SERVER, f"{nft} list {chain} | grep bgplb")):
        site[SERVER].run(nft, f"flush {chain}; add rule inet host forward accept")


def test_a_frozen_orchestrator_leads_again(site):
    def leads():
        held = site.etcdctl(SERVER, f"get {Keys().leader}").get("kvs")
        return held and (site.status()["leader"] or {}).get("name") == SERVER

    owner, start_other = site.owner(), partial(site[SECOND].type, "systemctl start bgplb-orchestrator")
    site[SECOND].type("systemctl stop bgplb-orchestrator")
    site.wait(leads, "the takeover")
    with site.no_loss(SERVER, SECOND), site.frozen(site.main(SERVER, "orchestrator"), leads, start_other):
        pass
    assert site.owner() == owner


def test_no_daemon_is_killed_while_etcd_is_down_to_get_a_users_flag(site):
    before = site.killed()
    site[SERVER].type("systemctl stop bgplb-etcd")
    site[SECOND].type("systemctl restart bgplb-orchestrator bgplb-edge-agent; systemctl restart --no-block bgplb-etcd")
    time.sleep(OUTAGE_S)
    drop_in = f"[Service]\nExecStart=\nExecStart=bgplb-etcd --listen-metrics-urls {METRICS}\n"
    site[SERVER].write("/etc/systemd/system/bgplb-etcd.service.d/metrics.conf", drop_in)
    site[SERVER].type("systemctl daemon-reload; systemctl start bgplb-etcd")
    site.wait_probed()
    site.wait_healthy()
    assert site.killed() == before


def test_a_frozen_etcd_with_that_flag_commits_again(site):
    with site.no_loss(SERVER, SECOND), site.frozen(site.main(SERVER, "etcd"), site.commits):
        pass
    assert "etcd_server_has_leader 1" in site.get(SERVER, f"{METRICS}/metrics")


def test_a_frozen_bird_has_its_sessions_again_and_a_foreign_one_is_left_alone(site):
    server = site[SERVER]
    server.write("/run/other.conf", "router id 192.0.2.1; protocol device {}\n")
    server.type("systemd-run --unit bird /usr/lib/bgplb/bin/bird -f -c /run/other.conf -s /run/other.ctl")
    site.wait(lambda: "other.ctl" in server.type("ls /run"), "the other BIRD")
    with site.no_loss(SERVER, SECOND), site.frozen(site.main(SERVER, "bird"), partial(site.reaches_gateways, SERVER)):
        site.stop({(SERVER, server.main_pid("bird"))})  # it stays so, and `killed` would list it


def test_frozen_tunnels_carry_clients_again(site):
    def works():
        return site.served() and site.reaches_gateways(SERVER)

    with site.frozen(site.tunnels(SERVER), works):
        pass


def test_a_frozen_edge_agent_fails_over_from_an_owner_that_died_meanwhile(site):
    owner = site.owner()
    with site.frozen(site.main(SERVER, "edge-agent"), site.served, partial(site.power_on, owner)):
        with site.no_loss(SERVER):
            time.sleep(10)
        site.power_off(owner)
    assert site.owner() != owner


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


def test_no_loop_has_come_close_to_the_limit(site):
    for name in site.hosts:
        assert "makes no progress" not in site[name].type("journalctl -o cat -u 'bgplb-*'")


def test_the_watchdog_ends_with_the_last_daemon(site):
    site.enter(name := site.standby(), "bgplb reset --yes")
    site.wait(lambda: "bgplb-watchdog" not in site[name].type("ls /run"), "the watchdog's end")
