"""The name `etcd` on a server that 0.5.0 has set up and 0.6.0 has moved, beside needrestart. The tests run in order."""

import pytest

from orchestrator.api import ExitCode
from tests.support.internals import handling_of
from tests.support.releases import PREVIOUS
from tests.support.repository.pages import read_page
from tests.support.sites.dns_hook import HOOK, HOOK_SCRIPT
from tests.support.sites.home_site import SERVER, download
from tests.support.sites.upgrading import ALL_AT_ONCE, WITH_HOST_ETCD, UpgradedSite, released_packages

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

UPGRADE = ALL_AT_ONCE
"""It waits for nothing, as a server without gateways is never OK."""
PIDS = "systemctl show -p MainPID bgplb-etcd bgplb-orchestrator bgplb-bird bgplb-edge-agent"
RELEASED_RESTORE = """systemctl stop etcd
. /etc/bgplb/etcd.env; rm -rf /var/lib/etcd/bgplb
ETCDCTL_API=3 etcdctl snapshot restore /root/etcd.snapshot --name $ETCD_NAME --initial-cluster $ETCD_INITIAL_CLUSTER \
  --initial-advertise-peer-urls $ETCD_INITIAL_ADVERTISE_PEER_URLS --data-dir /var/lib/etcd/bgplb
chown -R etcd:etcd /var/lib/etcd/bgplb"""
PACKAGES = "bgplb bgplb-server bgplb-orchestrator bgplb-edge"


class OneServer(UpgradedSite):
    def add_hosts(self, addresses):
        super().add_hosts({SERVER: addresses[SERVER]})

    def sh(self, command, exit_code=0):
        return self.enter(SERVER, f"export DEBIAN_FRONTEND=noninteractive; {command}", exit_code)

    def install_release(self, release):
        self[SERVER].receive((released_packages(release, self.folder) / "server").iterdir(), f"/root/{release}")
        self.sh(f"apt-get install -qq --allow-downgrades ./{release}/*.deb >/dev/null")

    def has_alias(self):
        return self[SERVER].property("etcd", "Id") == "bgplb-etcd.service"

    def assert_serves_as_etcd(self):
        self.wait(lambda: not self[SERVER].ask("systemctl", "is-active", "etcd").returncode, "etcd", 30)
        assert self.has_alias() and self.etcdctl(SERVER, "get --prefix /bgplb")["kvs"]
        self.sh("systemctl is-enabled bgplb-etcd")

    def assert_no_trace(self):
        assert not self.has_alias() and not self.sh("find /usr/local/lib -name '*etcd*'")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with OneServer(tmp_path_factory.mktemp("alias")) as site:
        site.install_release(WITH_HOST_ETCD)
        site.sh("bgplb init --open-firewall")
        site.install_release("0.6.0")
        site.sh("bgplb upgrade --force; rm /var/lib/bgplb-etcd/before-upgrade.db")
        more = download(site.system, site.folder / "more", "--reinstall", "needrestart", "etcd-server", "etcd-client")
        site[SERVER].receive(more, "/var/cache/apt/archives")
        site.sh("cp /var/cache/apt/archives/etcd-server* .")
        site.sh("apt-get install -qq --no-install-recommends needrestart etcd-client >/dev/null")
        site[SERVER].write("/etc/needrestart/conf.d/ubuntu.conf", "$nrconf{restart} = 'a';\n")
        yield site


def test_installing_restarts_nothing_under_needrestart(site):
    before = site.sh(PIDS)
    site.install_packages()
    assert "bgplb-etcd.service" in site.sh("needrestart -l -r a").partition("deferred")[2]
    assert site.sh(PIDS) == before
    site.sh("apt-get purge -qq needrestart")


def test_an_etcd_that_the_operator_uses_keeps_its_name(site):
    assert "it is enabled" in site.sh(f"systemctl enable --now etcd; {UPGRADE}")
    assert "stored data" in site.sh(f"systemctl disable etcd; etcdctl put mine 1; {UPGRADE}")
    assert "stored data" in site.sh(f"etcdctl get mine; systemctl stop etcd; {UPGRADE}")
    site.assert_no_trace()


def test_the_name_returns_though_a_script_has_started_an_empty_etcd(site):
    site.sh(f'rm -r /var/lib/etcd/default; systemctl restart etcd; {UPGRADE}; test -z "$(pidof etcd)"')
    site.assert_serves_as_etcd()
    assert site.sh("bgplb upgrade --dry-run") == "nothing to restart\n"


@pytest.mark.parametrize("name", ["etcd", "bgplb-etcd"])
def test_both_names_act_on_the_member(site, name):
    before = site[SERVER].main_pid("bgplb-etcd")
    assert "bgplb's etcd" in site.sh(f"systemctl restart {name}; systemctl status -n0 {name}")
    assert site[SERVER].main_pid("bgplb-etcd") not in (0, before)
    assert site.sh(f"systemctl stop {name}; systemctl is-active etcd bgplb-etcd", 3).split() == ["inactive"] * 2
    site.sh(f"systemctl disable {name}; systemctl is-enabled bgplb-etcd", 1)
    site.sh(f"systemctl enable {name}; systemctl start {name}")
    site.assert_serves_as_etcd()


def test_a_backup_holds_the_operators_files_and_the_inventory_knows_all_others(site):
    site[SERVER].write(HOOK, HOOK_SCRIPT, 0o755)
    site.sh("bgplb dns set www.example.net --hook mine; echo GOGC=60 >/etc/default/bgplb-etcd")
    assert "warning" not in site.sh("bgplb backup site.tar.gz")
    assert site.sh("tar -xOf site.tar.gz etc/.host/etc/default/bgplb-etcd") == "GOGC=60\n"
    stored = site[SERVER].type("find /etc /usr/local /var/lib/bgplb* -path '*bgplb*' ! -type d").splitlines()
    assert stored and not [path for path in stored if not handling_of(path) and not path.endswith(".new")]


def test_the_released_restore_fails_until_its_data_is_moved(site):
    site.run_etcdctl(SERVER, "snapshot save /root/etcd.snapshot")
    site.run_etcdctl(SERVER, "put later 1")
    site.sh(RELEASED_RESTORE)
    assert "Assertion failed" in site.sh("systemctl start etcd", 1)
    assert "/var/lib/etcd/bgplb" in site.sh("systemctl status -n0 etcd", 3)
    site.sh(read_page("docs/reference/etcd.md").section("The name etcd").blocks("sh")[0])
    site.assert_serves_as_etcd()
    assert "kvs" not in site.etcdctl(SERVER, "get later")


def test_a_restore_in_place_keeps_the_name_and_returns_the_hook(site):
    printed = site.sh("rm -r /usr/local/libexec /etc/default/bgplb-etcd; bgplb restore --force site.tar.gz")
    assert "/etc/default/bgplb-etcd was not restored" in printed and HOOK not in printed
    site.sh("bgplb dns set www.example.net --hook mine")
    site.assert_serves_as_etcd()


def test_the_name_outlasts_debians_package_and_a_reboot(site):
    for command in ("dpkg -i etcd-server*.deb", "apt-get purge -qq etcd-server"):
        site.sh(command)
        site.assert_serves_as_etcd()
    site.sh(f"{UPGRADE} --revert-etcd", ExitCode.PREREQUISITE)
    site.power_off(SERVER)
    site.power_on(SERVER)
    for command in ("true", "dpkg -i etcd-server*.deb", "dpkg -r etcd-server", "dpkg -i etcd-server*.deb"):
        site.sh(command)
        site.assert_serves_as_etcd()


def test_a_purge_of_debians_package_does_not_end_the_retries_of_a_failing_member(site):
    """As when the operator makes room on a full disk."""
    failing = "/run/systemd/system/bgplb-etcd.service.d/failing.conf"
    site[SERVER].write(failing, "[Service]\nExecStartPre=\nExecStartPre=false\n")
    site.sh("systemctl daemon-reload; systemctl restart --no-block bgplb-etcd")
    site.wait(lambda: int(site[SERVER].property("bgplb-etcd", "NRestarts")) >= 2, "two retries")
    assert int(site[SERVER].property("bgplb-etcd", "NRestarts")) < 10, "it does not pause"
    site.sh(f"dpkg --purge etcd-server; rm {failing}; systemctl daemon-reload")
    site.assert_serves_as_etcd()
    site.sh("dpkg -i etcd-server*.deb")


def test_the_way_back_returns_the_name_and_a_move_takes_it_along(site):
    site.sh(f"{UPGRADE} --revert-etcd")
    site.assert_no_trace()
    assert site.etcd_units() == ["etcd"]
    site.sh(UPGRADE)
    site.assert_serves_as_etcd()


def test_a_rollback_keeps_the_name(site):
    before = site.sh(PIDS)
    site.install_release(PREVIOUS)
    site.assert_serves_as_etcd()
    assert site.sh(PIDS) == before
    site.install_packages()
    site.sh(UPGRADE)


def test_the_name_goes_and_returns_with_the_packages(site):
    site.sh(f"apt-get remove -qq {PACKAGES}")
    assert not site.has_alias()
    site.install_packages()
    site.assert_serves_as_etcd()


def test_a_reset_frees_the_name_and_a_new_site_leaves_it_alone(site):
    site.sh("bgplb reset --yes")
    site.assert_no_trace()
    site.sh(f"bgplb init; {UPGRADE}")
    site.assert_no_trace()


def test_a_purge_frees_the_name(site):
    site.sh(f"{UPGRADE} --revert-etcd; {UPGRADE}")
    site.assert_serves_as_etcd()
    site.sh(f"apt-get purge -qq {PACKAGES}; test ! -e /etc/needrestart/conf.d/bgplb.conf")
    site.assert_no_trace()
