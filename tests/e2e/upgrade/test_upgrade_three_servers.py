"""etcd's move on three servers from 0.5.0, and etcd's versions in a removal, a join and a takeover. In order."""

from contextlib import contextmanager
from pathlib import Path

import pytest

from orchestrator.api import ExitCode
from tests.support.pinned import pinned
from tests.support.sites.home_site import SERVER
from tests.support.sites.several_servers import SECOND, THIRD
from tests.support.sites.upgrading import WITH_HOST_ETCD, UpgradedSite, released_packages, upgrade_all_at_once

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(1200)]

SERVERS = SERVER, SECOND, THIRD
DIVERT = "dpkg-divert --local --rename --divert /usr/bin/etcd.debian --add /usr/bin/etcd"


@contextmanager
def three_servers(tmp_path_factory):
    """A site that has come from the release to this checkout's packages, but keeps the distribution's etcd."""
    released = released_packages(WITH_HOST_ETCD, tmp_path_factory.getbasetemp())
    with UpgradedSite(tmp_path_factory.mktemp("three")) as site:
        if "Version: 3.4" not in site[SERVER].run("apt-cache", "show", "etcd-server"):
            pytest.skip("needs Debian 12's etcd 3.4")
        site.boot(SECOND, THIRD, packages=released)
        site.set_up_first()
        for name in (SECOND, THIRD):
            site.add_server(name)
        site.keys = site.lasting_keys()
        site.install_packages()
        upgrade_all_at_once(site, "--keep-etcd")
        site.wait_healthy()
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with three_servers(tmp_path_factory) as site:
        yield site


def member(site, name):
    return site.etcdctl(name, "endpoint status")[0]["Status"]


def test_a_removal_leaves_the_vote_with_the_oldest_etcd_and_two_servers_upgrade(tmp_path_factory):
    with three_servers(tmp_path_factory) as site:
        site.enter(SERVER, "bgplb upgrade")
        ids = {name: member(site, name)["header"]["member_id"] for name in SERVERS}
        (leader,) = (name for name in SERVERS if ids[name] == member(site, SERVER)["leader"])
        if leader != SERVER:  # with equal versions, the leader keeps its vote
            site.run_etcdctl(leader, f"move-leader {ids[SERVER]:x}")
        with site.no_loss(SERVER, SECOND):
            site.enter(SERVER, f"bgplb server remove {THIRD}")
            site.wait(lambda: site.members(SECOND) == (1, 1), "the newer member's return as a learner", 90)
            site.wait_healthy()
            assert member(site, SECOND)["leader"] == ids[SECOND]
            site.enter(SECOND, "bgplb upgrade")
        assert (site.etcd_units(SECOND), site.members(SECOND)) == (["bgplb-etcd"], (1, 1))


def test_a_server_can_go_back_while_another_has_the_old_etcd(site):
    with site.no_loss(*SERVERS):
        site.enter(THIRD, "bgplb upgrade; bgplb upgrade --revert-etcd")
    assert site.etcd_units(THIRD) == ["etcd"]


def test_members_that_start_together_move_without_losing_a_packet_or_a_key(site):
    with site.no_loss(*SERVERS):
        site.in_parallel(lambda host: site.enter(host.name, "bgplb upgrade"))
    assert [site.etcd_units(name) for name in SERVERS] == [["bgplb-etcd"]] * 3
    assert site.members(SERVER) == (3, 0)
    assert site.keys <= site.lasting_keys()
    assert "unrecognized environment" not in site[SECOND].journal("bgplb-etcd")
    site.enter(SERVER, "bgplb status --wait 60; bgplb doctor --all")


def test_afterwards_the_way_back_needs_an_etcd_of_the_new_version(site):
    with site.no_loss(*SERVERS):
        assert "not 3.4" in site.enter(THIRD, "bgplb upgrade --revert-etcd", ExitCode.REFUSED)
        site.enter(THIRD, f"{DIVERT}; install /usr/bin/bgplb-etcd /usr/bin/etcd; bgplb upgrade --revert-etcd")
    assert site.etcd_units(THIRD) == ["etcd"]


def test_a_newer_etcd_is_kept_but_may_skip_no_version(site):
    site[THIRD].receive([newer := Path(pinned("etcd"))], "/root")
    pid = site[THIRD].main_pid("etcd")
    printed = site.enter(THIRD, f"install {newer.name} /usr/bin/etcd; bgplb upgrade", ExitCode.REFUSED)
    assert "etcd stays with etcd.service" in printed
    assert "not 3.7" in printed
    assert site[THIRD].main_pid("etcd") == pid


def test_a_join_with_an_older_etcd_is_refused_before_its_token_is_spent(site):
    site.enter(SERVER, f"bgplb server remove {THIRD}")
    site.enter(THIRD, "bgplb reset --yes; cp /usr/bin/etcd.debian /usr/local/bin/bgplb-etcd")
    assert "not 3.4" in site.enter(THIRD, f"{site.invitation(THIRD)} --open-firewall", ExitCode.REFUSED)
    assert THIRD not in site.enter(SERVER, "bgplb server list; bgplb token list | grep valid")
    site.enter(THIRD, "test ! -e /etc/bgplb/site")


def test_a_takeover_whose_member_does_not_serve_keeps_the_data(site):
    (voter,) = (x for x in (SERVER, SECOND) if not member(site, x).get("isLearner"))
    (site.asked,) = {SERVER, SECOND} - {voter}
    host, inode = site[site.asked], "stat --format=%i /var/lib/bgplb-etcd/data/member/snap/db"
    site.power_off(voter)
    before = host.type(inode)
    host.write("/usr/local/bin/bgplb-etcd", '#!/bin/sh\n[ "$1" = --version ] && echo 3.5.99\n', 0o755)
    assert "does not serve" in site.enter(site.asked, f"bgplb server remove {voter}", ExitCode.CHECK_FAILED)
    assert host.type(inode) == before
    site.enter(site.asked, f"rm /usr/local/bin/bgplb-etcd; bgplb server remove {voter}")
    site.wait_healthy()
