"""A site from the previous release's packages is upgraded and rolled back under traffic. The tests run in order."""

import pytest

from orchestrator.api import ExitCode
from tests.support.internals import build_version
from tests.support.releases import PREVIOUS
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER, SERVICE
from tests.support.sites.upgrading import UpgradedSite, downgrade, released_packages

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

NEW_PORT = 8443
"""This version exposes it, with its own defaults."""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return released_packages(PREVIOUS, tmp_path_factory.getbasetemp())


@pytest.fixture(scope="module")
def site(released, tmp_path_factory):
    """Its history has a planned move."""
    with UpgradedSite(tmp_path_factory.mktemp("upgrade")) as site:
        site.install_packages(released)
        site.set_up_first()
        site.enter(SERVER, "bgplb pool drain expose-udp-7000 --reason history")
        site.wait_healthy()
        yield site


def running_versions(site):
    return {agent["version"] for agent in site.status()["agents"]}


def moves(site):
    """The moves that `bgplb history` tells of."""
    stories = site.history()["stories"]
    return {(each["machine"], each["at"], each["what"]) for each in stories if each["moved"]}


def test_an_upgrade_and_a_rollback_lose_no_probe_and_no_history(site, released):
    (previous,) = running_versions(site)
    first_keys, first_moves, epochs, owner = site.lasting_keys(), moves(site), site.epochs(), site.owner()
    assert previous != build_version() and first_moves and any(value for _, _, value in first_keys)

    with site.no_loss(SERVER):
        site.install_packages()
        assert "must be upgraded first" in site.enter("gw-a", "bgplb upgrade --timeout 1", ExitCode.TIMED_OUT)
        site.enter(SERVER, "bgplb upgrade")
        assert site.epochs() == epochs
        site.in_parallel(lambda host: site.enter(host.name, "bgplb upgrade"), GATEWAYS)
        assert site.owner() != owner, "the standby goes first, so that the pools move only once"
        assert running_versions(site) == {build_version()}
        site.enter(SERVER, "bgplb status --wait 60; bgplb doctor --all")
        site.listen(site.service, NEW_PORT)
        site.enter(SERVER, f"bgplb expose {NEW_PORT}/tcp --to {SERVICE}")
        upgraded_keys, upgraded_moves = site.lasting_keys(), moves(site)
        assert first_keys < upgraded_keys and first_moves < upgraded_moves

        for name in (site.standby(), site.owner(), SERVER):
            downgrade(site, name, released)
            site.enter(name, "bgplb upgrade")
        assert running_versions(site) == {previous}
        site.enter(SERVER, "bgplb status --wait 60; bgplb doctor --all")
    assert site.fetch(NEW_PORT) == ["service", CLIENT]
    assert first_keys <= site.lasting_keys() and upgraded_moves < moves(site)
    assert {each for each in upgraded_keys if "/history/" in each[0]} <= site.lasting_keys()


def test_the_site_fails_over_after_the_rollback(site):
    site.power_off(owner := site.pool(f"expose-tcp-{NEW_PORT}")["owner"])
    site.wait(lambda: site.owner() != owner and site.served(), "the failover")
    site.wait(lambda: site.fetch(NEW_PORT) == ["service", CLIENT], "the next hop's failover")
