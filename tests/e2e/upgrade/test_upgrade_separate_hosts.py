"""`bgplb upgrade` on six hosts that an earlier release has set up from a site file. The tests run in order."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from tests.support.daemons.box import need
from tests.support.releases import PREVIOUS
from tests.support.sites.installation import ORCHESTRATORS, Installation
from tests.support.sites.installed_site import no_packet_lost
from tests.support.sites.upgrading import ALL_AT_ONCE, WITH_HOST_ETCD, released_packages, wait_healthy_on_any_etcd

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(1200)]

RELEASED_SNAPSHOT = (
    "ETCDCTL_API=3 etcdctl --endpoints https://10.99.0.11:2379 --cacert /root/pki/ca.pem --cert /root/pki/root.pem"
    " --key /root/pki/root.key snapshot save /root/etcd.snapshot"
)
"""The backup command in the manual of 0.5.0."""


@contextmanager
def installed_over(release, tmp_path_factory):
    """A site that runs the release, and has this checkout's packages installed."""
    need("nft", "sysctl")
    released = released_packages(release, tmp_path_factory.getbasetemp())
    with closing(Installation(tmp_path_factory.mktemp("hosts"))) as site:
        site.install(released)
        site["orch-1"].type("bgplb status --wait 100")
        site.programs()
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with installed_over(WITH_HOST_ETCD, tmp_path_factory) as site:
        for name in sorted(site.machines, key=lambda name: name not in ORCHESTRATORS):
            site[name].run(*ALL_AT_ONCE.split(), "--keep-etcd")
        wait_healthy_on_any_etcd(site["orch-1"])
        yield site


def members(site, unit="bgplb-etcd"):
    return [site[name].main_pid(unit) for name in ORCHESTRATORS]


def upgrade_together_without_losing_a_packet(site):
    def upgrade(host):
        done = host.ask("bgplb", "upgrade", "--timeout=120", timeout_s=600)
        print(f"{host.name}# bgplb upgrade\n{done.stderr}{done.stdout}", flush=True)
        assert "Traceback" not in done.stderr
        return done.returncode

    with no_packet_lost(site), ThreadPoolExecutor(len(site.machines)) as pool:
        assert set(pool.map(upgrade, site.machines.values())) == {0}
    site["orch-1"].type("bgplb status --wait 60; bgplb doctor --all")


def test_hosts_of_the_previous_release_take_turns(tmp_path_factory):
    with installed_over(PREVIOUS, tmp_path_factory) as site:
        site["orch-1"].type("bgplb status --wait 100")
        upgrade_together_without_losing_a_packet(site)


def test_the_members_take_turns_to_leave_the_distributions_etcd(site):
    assert all(members(site, "etcd"))
    upgrade_together_without_losing_a_packet(site)
    assert all(members(site))
    assert members(site, "etcd") == members(site)


def test_a_backup_script_for_the_release_still_works(site):
    site["orch-1"].type(f"{RELEASED_SNAPSHOT}; bgplb-etcdutl snapshot status /root/etcd.snapshot")


def test_new_join_files_leave_the_moved_members_alone(site):
    before = members(site)
    site.change_pool("  autoAssign: true\n")
    site["orch-1"].type("bgplb status --wait 60")
    assert members(site) == before
    assert members(site, "etcd") == members(site)
