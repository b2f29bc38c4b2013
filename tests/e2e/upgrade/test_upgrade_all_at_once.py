"""A site from the packages of an old release is upgraded on all hosts at once. The tests run in order."""

import json

import pytest
import yaml

from tests.support.internals import build_version
from tests.support.sites.built import packages
from tests.support.sites.home_site import GATEWAYS, SERVER, SERVICE
from tests.support.sites.quick_start import COMMANDS, QuickStart
from tests.support.sites.upgrading import (
    WITH_HOST_ETCD,
    released_packages,
    upgrade_all_at_once,
    wait_healthy_on_any_etcd,
)

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

PORTS = 443, 8443
WITHOUT_AFFINITY = "0.4.0"
"""The last release that moves the pools of one backend separately, and whose `init` sets no `maxMtu`."""


@pytest.fixture(scope="module", params=[WITHOUT_AFFINITY, WITH_HOST_ETCD])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def site(release, tmp_path_factory):
    """Two ports of one backend, on different gateways unless the release keeps them together."""
    released = released_packages(release, tmp_path_factory.getbasetemp())
    with QuickStart(tmp_path_factory.mktemp("upgrade")) as site:
        site.install_packages(released)
        site.play([*COMMANDS[:-1], (SERVER, f"bgplb expose {PORTS[1]}/tcp --to {SERVICE}:443")])
        site.wait_healthy()
        if release == WITHOUT_AFFINITY and len(sources(site)) == 1:
            site.enter(SERVER, f"bgplb pool drain expose-tcp-{PORTS[1]} --reason split")
            site.wait_healthy()
        assert len(sources(site)) == (2 if release == WITHOUT_AFFINITY else 1)
        yield site


def sources(site):
    """The addresses at which the backend sees the client. Every port must answer."""
    answers = [site.fetch(port) for port in PORTS]
    assert all(answers), site.diagnosis()
    return {source for _, source in answers}


def tunnel_mtu(site, name):
    return json.loads(site[name].run("ip", "-json", "link", "show", "bgplb-e0"))[0]["mtu"]


def test_a_gateway_boots_after_a_power_cut_between_unpacking_and_configuring(site):
    """dpkg has then deleted the release's program, and no script has activated ours."""
    standby = site.standby()
    site[standby].receive((packages()[0].parent / "gateway").iterdir(), "/root/new")
    site.enter(standby, "dpkg --unpack new/*.deb")
    site.power_off(standby)
    site.power_on(standby)
    assert build_version() in site.enter(standby, "systemctl start bgplb-bird bgplb-node-agent; bgplb version")
    site.enter(standby, "dpkg --configure --pending")


def test_the_upgrade_keeps_both_ports_and_their_mtu(site, release):
    mtu = 1280 if release == WITHOUT_AFFINITY else tunnel_mtu(site, site.owner())
    site.install_packages()
    upgrade_all_at_once(site, "--keep-etcd" if release == WITH_HOST_ETCD else "")
    wait_healthy_on_any_etcd(site[SERVER])
    assert sources(site)
    assert [tunnel_mtu(site, name) for name in GATEWAYS] == [mtu, mtu]
    for name in site.hosts:
        site.enter(name, "bgplb doctor")


def test_a_move_ends_a_split(site):
    site.enter(SERVER, f"bgplb pool drain expose-tcp-{PORTS[1]} --reason join")
    wait_healthy_on_any_etcd(site[SERVER])
    assert len(sources(site)) == 1


def test_setting_max_mtu_raises_the_mtu_and_moves_no_pool(site):
    before, path = site.epochs(), "/etc/bgplb/manifests/gateways.yaml"
    group = yaml.safe_load(site[SERVER].read(path))
    group["spec"].setdefault("tunnel", {})["maxMtu"] = 1380
    site[SERVER].write(path, yaml.safe_dump(group))
    site.wait(lambda: sources(site) and site.status()["edges"][0].get("path_mtu") == 1380, "the larger MTU")
    wait_healthy_on_any_etcd(site[SERVER])
    assert site.epochs() == before


def test_both_ports_fail_over_and_the_gateway_returns_after_a_boot(site):
    before = sources(site)
    site.power_off(owner := site.owner())
    site.wait(lambda: all(map(site.fetch, PORTS)), "the failover")
    assert len(sources(site) - before) == 1
    site.power_on(owner)
    wait_healthy_on_any_etcd(site[SERVER])
    assert site[owner].property("bgplb-bird", "NRestarts") == "0"
