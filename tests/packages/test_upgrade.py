"""A site that a release installed from its packages is upgraded to these. The tests run in order."""

import json

import pytest
import yaml

from fsm.pool.affinity import REJOIN_AFTER_S
from orchestrator.version import build_version
from tests.compat.releases import PREVIOUS
from tests.packages.home_site import GATEWAYS, SERVER, SERVICE
from tests.packages.quick_start import COMMANDS, QuickStart
from tests.packages.upgrading import WITH_HOST_ETCD, released_packages
from tests.waiting import throughout

pytestmark = [pytest.mark.root, pytest.mark.servers, pytest.mark.chaos, pytest.mark.timeout(900)]

PORTS = 443, 8443
WITHOUT_AFFINITY = "0.4.0"
"""The last release that moves the pools of one backend separately, and whose `init` sets no `maxMtu`."""


@pytest.fixture(scope="module", params=sorted({WITHOUT_AFFINITY, WITH_HOST_ETCD, PREVIOUS}))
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


def test_upgrading_the_server_moves_no_pool_and_notes_the_split(site, release):
    before = site.epochs()
    site.install_packages()
    assert build_version() in site.enter(SERVER, "bgplb version")
    if release != WITH_HOST_ETCD:
        site.enter(SERVER, "bgplb upgrade")
    else:  # by hand, which leaves the site on the distribution's etcd
        for unit in ("etcd", "bgplb-orchestrator", "bgplb-edge-agent"):
            site.enter(SERVER, f"systemctl restart {unit}")
            site.wait_healthy()
    for _ in throughout(REJOIN_AFTER_S + 10, 0.5):
        assert len(sources(site)) == (2 if release == WITHOUT_AFFINITY else 1)
    assert site.epochs() == before
    assert ("use different gateways" in site.enter(SERVER, "bgplb status")) == (release == WITHOUT_AFFINITY)


def test_upgrading_the_gateways_ends_the_split_and_keeps_the_mtu(site, release):
    for name in GATEWAYS:
        mtu = tunnel_mtu(site, name)
        site.enter(name, "bgplb upgrade")
        site.wait_healthy()
        assert len(sources(site)) == 1
        assert tunnel_mtu(site, name) == (1280 if release == WITHOUT_AFFINITY else mtu)
    for name in site.hosts:
        site.enter(name, "bgplb doctor")


def test_setting_max_mtu_raises_the_mtu_and_moves_no_pool(site):
    before, path = site.epochs(), "/etc/bgplb/manifests/gateways.yaml"
    group = yaml.safe_load(site[SERVER].read(path))
    group["spec"].setdefault("tunnel", {})["maxMtu"] = 1380
    site[SERVER].write(path, yaml.safe_dump(group))
    site.wait(lambda: sources(site) and site.status()["edges"][0].get("path_mtu") == 1380, "the larger MTU")
    site.wait_healthy()
    assert site.epochs() == before


def test_both_ports_fail_over_and_the_gateway_returns_after_a_boot(site):
    before = sources(site)
    site.power_off(owner := site.owner())
    site.wait(lambda: all(map(site.fetch, PORTS)), "the failover")
    assert len(sources(site) - before) == 1
    site.power_on(owner)
    site.wait_healthy()
    assert site[owner].property("bgplb-bird", "NRestarts") == "0"
