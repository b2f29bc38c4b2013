"""`bgplb upgrade` on a site of 0.5.0 with one server, and etcd's way back. The tests run in order."""

import pytest

from orchestrator.api import ExitCode
from tests.support.sites.built import rebuild
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER
from tests.support.sites.upgrading import (
    ALL_AT_ONCE,
    WITH_HOST_ETCD,
    UpgradedSite,
    released_packages,
    upgrade_all_at_once,
)

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

DIE_AFTER = """
import os, sys
from orchestrator.cli.main import main
from orchestrator.site.upgrade import etcd_move
step = getattr(etcd_move, name := sys.argv.pop(1))
async def then_die(*arguments):
    await step(*arguments)
    os._exit(99)
setattr(etcd_move, name, then_die)
main()
"""
ONE_HANDSHAKE = 250
"""The datagrams of 5 s, after which WireGuard repeats a handshake. The first one must restore the tunnel."""
STALL_A_WATCHER = f"""pki=/etc/bgplb/site/pki
ctl="bgplb-etcdctl --endpoints https://{PUBLIC}:2379 --cacert $pki/ca.pem --cert $pki/root.pem --key $pki/root.key"
: >events; $ctl watch stall >events 2>&1 &
until [ -s events ]; do $ctl put stall small; done; kill -STOP $!
for each in 1 2 3; do yes | head -c 1000000 | $ctl put stall; done"""
"""etcd then waits to send, as it does to a host that has lost its link."""
NEW_PYTHON = "$(dirname $(readlink -f /usr/bin/bgplb))/python3"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    released = released_packages(WITH_HOST_ETCD, tmp_path_factory.getbasetemp())
    with UpgradedSite(tmp_path_factory.mktemp("one")) as site:
        site.install_packages(released)
        site.set_up_first()
        site.enter(SERVER, "echo ETCD_QUOTA_BACKEND_BYTES=123456789 >>/etc/default/etcd; bgplb backup old.backup")
        site.keys = site.lasting_keys()
        assert any(value for _, _, value in site.keys)
        yield site


def test_installing_takes_nothing_from_the_running_daemons(site):
    pids = "systemctl show -p MainPID etcd bgplb-orchestrator bgplb-bird bgplb-edge-agent bgplb-node-agent"
    before = [host.type(pids) for host in site.hosts.values()]
    with site.no_loss(SERVER):
        site.install_packages()
        site.in_parallel(lambda host: host.type("apt-get autoremove --purge"))
    assert [host.type(pids) for host in site.hosts.values()] == before
    old = "/usr/lib/bgplb/bin/python3 -Ic 'from orchestrator.version import RELEASE; print(RELEASE)'"
    assert site.enter(SERVER, old).startswith(WITH_HOST_ETCD)
    assert "would move etcd's data" in site.enter(SERVER, f"{ALL_AT_ONCE} --dry-run")
    for name in site.hosts:
        assert ALL_AT_ONCE in site.enter(name, "bgplb upgrade", ExitCode.REFUSED)
    assert [host.type(pids) for host in site.hosts.values()] == before


def test_upgrading_all_hosts_at_once_moves_etcd_and_loses_no_key(site):
    upgrade_all_at_once(site)
    site.wait_healthy()
    assert site.served() and site.etcd_units() == ["bgplb-etcd"]
    assert site.keys <= site.lasting_keys()
    assert "123456789" in (log := site[SERVER].journal("bgplb-etcd"))
    assert "unrecognized environment" not in log
    assert "lacks security fixes" not in site.enter(SERVER, "bgplb doctor")
    for path in ("/usr/lib/bgplb/lib", "/var/lib/etcd/bgplb", "/etc/systemd/system/etcd.service.d"):
        site.enter(SERVER, f"test ! -e {path}")
    assert site.enter(SERVER, "bgplb upgrade --dry-run") == "nothing to restart\n"
    pid = site[SERVER].main_pid("bgplb-etcd")
    assert "modified locally" not in site.enter(SERVER, "bgplb init")
    assert site[SERVER].main_pid("bgplb-etcd") == pid


def test_nothing_of_the_release_is_left_on_the_gateways(site):
    for name in GATEWAYS:
        site.enter(name, "test ! -e /usr/lib/bgplb/lib")
    site.enter(SERVER, "bgplb status; bgplb doctor --all")


def test_the_way_back_keeps_what_was_written_since(site):
    site.keys = site.lasting_keys()
    with site.no_loss(SERVER):
        site.enter(SERVER, "bgplb upgrade --revert-etcd")
    assert site.etcd_units() == ["etcd"]
    assert site.keys <= site.lasting_keys()


@pytest.mark.parametrize("step", ["_prepare", "_take_snapshot", "_copy", "adapt"])
def test_a_power_cut_during_the_move_loses_nothing(site, step):
    site.etcdctl(SERVER, f"put /written-before/{step} 1")
    keys = site.lasting_keys()
    site[SERVER].write("/root/die.py", DIE_AFTER)
    site.enter(SERVER, f"bgplb upgrade --keep-etcd --force; {NEW_PYTHON} die.py {step} upgrade --force", 99)
    site.power_off(SERVER)
    site.power_on(SERVER)
    site.wait_healthy()
    assert site.etcd_units() == ["bgplb-etcd" if step == "adapt" else "etcd"]
    assert keys <= site.lasting_keys()


def test_repeating_the_command_ends_a_move_that_left_etcd_stopped(site):
    keys = site.lasting_keys()
    with site.no_loss(SERVER):
        site.enter(SERVER, f"{NEW_PYTHON} die.py _copy upgrade --revert-etcd --force", 99)
        assert site.etcd_units() == []
        site.enter(SERVER, "bgplb upgrade; apt-get purge etcd-server etcd-client bird2; systemctl restart bgplb-etcd")
        site.wait_healthy()
    assert keys <= site.lasting_keys()


def test_a_rebuild_restarts_neither_bird_nor_etcd(site, tmp_path):
    site.install_packages(rebuild(tmp_path), [SERVER])
    assert "bgplb upgrade" in site.enter(SERVER, "bgplb doctor")
    with site.no_loss(SERVER):
        printed = site.enter(SERVER, "bgplb upgrade")
    assert "bgplb-edge-agent" in printed
    assert "bird" not in printed and "etcd" not in printed
    assert len(site[SERVER].run("ls", "/usr/lib/bgplb/builds").split()) == 2


@pytest.mark.parametrize("name", [*GATEWAYS, SERVER])
def test_a_new_wireguard_go_interrupts_only_a_server_and_only_on_request(site, name):
    before = site.epochs()
    site.enter(name, "cd /usr/local/bin; cp /usr/lib/bgplb/libexec/wireguard-go .; echo >>wireguard-go")
    with site.no_loss(SERVER):
        assert "wireguard-go" in site.enter(name, "bgplb upgrade")
    if name == SERVER:
        with site.no_loss(SERVER, allowed=ONE_HANDSHAKE):
            assert "replace wireguard-go" in site.enter(name, "bgplb upgrade --allow-interruption")
    else:  # the client's open connections may have kept it
        site.enter(name, "bgplb upgrade --allow-interruption")
    assert site.enter(name, "bgplb upgrade --dry-run") == "nothing to restart\n"
    assert site.served()
    assert name != SERVER or site.epochs() == before


def test_old_files_go_with_their_last_process(site):
    site.enter(SERVER, "systemctl restart bgplb-bird; bgplb upgrade")
    assert len(site[SERVER].run("ls", "/usr/lib/bgplb/builds").split()) == 1


def test_a_gateway_without_its_standby_waits(site):
    (standby,) = set(GATEWAYS) - {owner := site.owner()}
    site.power_off(standby)
    site.enter(owner, "rm /usr/local/bin/wireguard-go")
    pid = site[owner].main_pid("bgplb-node-agent")
    site.wait(lambda: site[SERVER].ask("bgplb", "status").returncode, "the loss to show")
    assert "no standby" in site.enter(owner, "bgplb upgrade --timeout 5", ExitCode.TIMED_OUT)
    assert site[owner].main_pid("bgplb-node-agent") == pid
    with site.no_loss(SERVER):  # as on a site with one gateway
        site.enter(owner, "systemctl try-restart bgplb-node-agent bgplb-bird; sleep 10")
    site.power_on(standby)


def test_the_backup_of_the_release_restores_into_the_bundled_etcd(site):
    site.enter(SERVER, "bgplb restore --force old.backup")
    site.wait_healthy()
    assert site.etcd_units() == ["bgplb-etcd"]
    assert site.served()


def test_a_watcher_that_stopped_reading_blocks_neither_a_restart_nor_a_reset(site):
    site.enter(SERVER, STALL_A_WATCHER)
    keys = site.lasting_keys()
    with site.no_loss(SERVER):
        site.enter(SERVER, "systemctl restart bgplb-etcd")
        site.wait_healthy()
    assert keys <= site.lasting_keys()
    site.enter(SERVER, f"{STALL_A_WATCHER}; bgplb reset --yes")
    assert site[SERVER].property("bgplb-etcd", "ActiveState") == "inactive"
