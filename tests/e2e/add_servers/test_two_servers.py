"""Two servers from the packages: each is lost in turn, and the second continues alone. The tests run in order."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER, SERVICE
from tests.support.sites.quick_start import PRINTED_JOIN
from tests.support.sites.several_servers import SECOND, SeveralServers

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SeveralServers(tmp_path_factory.mktemp("two"), installed=True) as made:
        made.boot(SECOND)
        made.set_up_first()
        yield made


def test_a_join_that_stops_half_way_changes_no_member_and_is_resumed(site):
    with site.no_loss(SERVER):
        assert "not for servers" in site.enter(SECOND, f"{PRINTED_JOIN} --role server", ExitCode.REFUSED)
        command = site.invitation(SECOND)
        assert "2380" in site.enter(SECOND, command, ExitCode.CHECK_FAILED)
        assert site.members(SERVER) == (1, 0)
        site.enter(SECOND, f"{command} --open-firewall")
        site.wait_served(SECOND)
        site.wait_healthy()
    assert site.members(SERVER) == (1, 1)
    assert site.status()["verdict"]["survival"]["survives"] == "traffic"
    site.enter(SECOND, "bgplb server list; bgplb renew --force; bgplb doctor; bgplb backup /root/site.backup")


@pytest.mark.parametrize(("lost", "other"), [(SECOND, SERVER), (SERVER, SECOND)])
def test_either_server_fails_over_while_the_other_is_gone(site, lost, other):
    owner = next(pool["owner"] for pool in site.status()["pools"] if "443" in pool["name"])
    with site.no_loss(other):
        site.power_off(lost)
        site.wait(lambda: site[other].ask("bgplb", "status").returncode, "the loss to show")
    site.power_off(owner)
    site.wait_served(other)
    for name in (lost, owner):
        site.power_on(name)
    site.wait_healthy()
    site.wait_served(lost, other)


def test_a_ban_holds_when_a_server_returns_without_etcd_and_ends_at_gateways_without_etcd(site):
    """Port 443 is the control: its list changes too, but has other clients."""

    def is_served(port):
        with suppress(OSError), site.connect(SECOND, port, 1) as connection:
            return bool(connection.sendall(b"x") or connection.recv(99))
        return False

    def has_filters():
        return ["bgplb_lists" in site[name].run("nft", "list", "tables") for name in GATEWAYS]

    site.tell_sources(8022)
    site.enter(SERVER, f"bgplb expose 8022/tcp --to {SERVICE} {HIDDEN}; bgplb expose 443/tcp --deny 192.0.2.1")
    site.wait(lambda: is_served(8022), "the port")
    assert has_filters() == [False, False]
    site.power_off(SECOND)
    site.enter(SERVER, f"echo {CLIENT} | bgplb expose 8022/tcp --deny-file -; bgplb expose 443/tcp --deny 192.0.2.2")
    site.wait(lambda: all(has_filters()), "the gateways' filters")
    site.enter(SERVER, "systemctl stop bgplb-etcd")
    with ThreadPoolExecutor() as threads:
        back = threads.submit(lambda: (site.power_on(SECOND), site.wait_served(SECOND), time.sleep(3)))
        answers = [is_served(8022) or time.sleep(0.05) for _ in iter(back.done, True)]
    print(f"{sum(map(bool, answers))} of {len(answers)} banned connections were served; {back.result()}")
    assert answers and not any(answers)
    assert "8022" in site[SECOND].run("nft", "list", "table", "inet", "bgplb"), "it serves from its saved state"

    cut = "table inet cut { chain out { type filter hook output priority 0; tcp dport 2379 drop; }; }"
    site.in_parallel(lambda host: host.run("nft", cut), GATEWAYS)
    site.enter(SERVER, "systemctl start bgplb-etcd; bgplb expose 8022/tcp --deny-file none --wait 0")
    print(f"served after {site.wait(lambda: is_served(8022), 'the end of the ban'):.1f} s")
    site.wait(lambda: not any(has_filters()), "the filters to end")
    site.in_parallel(lambda host: host.run("nft", "delete table inet cut"), GATEWAYS)
    site.wait_healthy()
    site.enter(SERVER, "bgplb expose remove 8022/tcp; bgplb expose 443/tcp --deny none")


def test_the_second_server_continues_from_its_copy(site):
    site.asked = SECOND
    with site.no_loss(SECOND):
        site.power_off(SERVER)
        site.enter(SECOND, f"systemctl restart --no-block bgplb-etcd; bgplb server remove {SERVER}")
        site.wait_healthy()
    assert site.members(SECOND) == (1, 0)
    site.wait_stopped(SECOND, "bgplb-server", "bgplb-sync")


def test_the_removed_server_stops_when_it_comes_back(site):
    with site.no_loss(SECOND):
        site.power_on(SERVER)
        site.wait_stopped(SERVER, "bgplb-orchestrator", "bgplb-edge-agent", "bgplb-server")
    site.enter(SERVER, "systemctl start bgplb-etcd; bgplb token create", ExitCode.REFUSED)
    assert not site[SERVER].main_pid("bgplb-etcd")
    site.enter(GATEWAYS[0], "bgplb renew --force; systemctl restart bgplb-node-agent")
    site.wait_healthy()
    site.enter(GATEWAYS[0], "bgplb doctor")


def test_the_only_voter_is_removed_while_it_runs(site):
    site.enter(SERVER, "bgplb reset --yes")
    site.add_server(SERVER)
    site.asked = SERVER
    with site.no_loss(SERVER):
        site.enter(SERVER, f"bgplb server remove {SECOND}")
        site.wait_healthy()
    assert site.members(SERVER) == (1, 0)
    site.wait_stopped(SECOND, "bgplb-server")


def test_the_backup_of_one_of_two_servers_restores_a_single_server(site):
    site.power_off(SERVER)
    site.asked = SECOND
    site.enter(SECOND, "bgplb restore --force /root/site.backup")
    site.in_parallel(lambda host: site.enter(host.name, f"bgplb join {site.addresses[SECOND]}"), GATEWAYS)
    site.wait_healthy()
    site.wait_served(SECOND)
    assert [edge["name"] for edge in site.status()["edges"]] == [SECOND]


def test_a_server_for_kubernetes_gets_a_second_one(site):
    site.power_on(SERVER)
    site.wait(lambda: site[SERVER].main_pid("bgplb-orchestrator"), "the boot")
    site.in_parallel(lambda host: site.enter(host.name, "bgplb reset --yes"), (SERVER, SECOND))
    site[SECOND].type("bgplb init --kubernetes --open-firewall")
    printed = site.enter(SERVER, f"{site.invitation(SERVER)} --open-firewall")
    assert f'"name": "{SERVER}"' in printed
    assert site.members(SECOND) == (1, 1)
    site.enter(SERVER, "bgplb backup /root/cluster.backup")
    for command in (f"bgplb server remove {SECOND}", "bgplb restore --force /root/cluster.backup"):
        helm, patch = site.enter(SERVER, command).splitlines()[-2:]
        assert f"etcdEndpoints={{https://{site.addresses[SERVER]}:2379}}" in helm
        assert f'"name": "{SERVER}"' in patch and SECOND not in patch
