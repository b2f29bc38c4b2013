"""A released site whose standby and one service stay off: its upgrade, and its messages. The tests run in order."""

import time

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.releases import PREVIOUS
from tests.support.sites.home_site import GATEWAYS, SERVER, ip
from tests.support.sites.upgrading import UpgradedSite, released_packages

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

GAME = "192.168.1.40"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    released = released_packages(PREVIOUS, tmp_path_factory.getbasetemp())
    with UpgradedSite(tmp_path_factory.mktemp("lasting")) as site:
        site.install_packages(released)
        site.set_up_first()
        site.start_receiver()
        site.enter(SERVER, f"bgplb notify add {site.web.url}/hook")
        site.enter(SERVER, f"bgplb notify add --heartbeat --interval 10 {site.web.url}/ok")
        site.enter(SERVER, f"bgplb expose 25565/tcp --to {GAME}:443 {HIDDEN} --label game", ExitCode.CHECK_FAILED)
        # As with the kernel's WireGuard, the tunnels stay. A new wireguard-go needs consent, and has its own test.
        site.on_each(GATEWAYS, "cp /usr/lib/bgplb/libexec/wireguard-go /usr/local/bin")
        site.install_packages()
        site.active, site.off = sorted(GATEWAYS, key=site.owner().__ne__)
        site.power_off(site.off)
        site.wait(lambda: any(x["failed_gateways"] for x in site.web.events("/hook")), "the message", 90)
        yield site
        print(*(f"{x.json['title']}\n{x.json['message']}\n" for x in site.web.at("/hook")), sep="\n")


def pings_since(site, path, since_s):
    return [each for each in site.web.at(path) if each.at_s > since_s]


def test_the_upgrade_goes_on_and_loses_no_packet(site):
    with site.no_loss(SERVER):
        for name in (SERVER, site.active):
            assert "no worse than before" in site.enter(name, "bgplb upgrade --timeout 90")


def test_a_step_that_would_interrupt_traffic_needs_consent(site):
    site.enter(site.active, "cd /usr/local/bin; cp /usr/lib/bgplb/libexec/wireguard-go .; echo >>wireguard-go")
    with site.no_loss(SERVER):
        assert "no standby" in site.enter(site.active, "bgplb upgrade --timeout 3", ExitCode.TIMED_OUT)
    assert "wireguard-go" in site.enter(site.active, "bgplb upgrade --timeout 90 --allow-interruption")
    assert site.served()


def test_a_later_warning_is_sent_and_only_the_heartbeat_for_liveness_goes_on(site):
    began_s, id_ = time.time(), f"renewal/{site.active}/bgplb-renew.timer"
    site.enter(SERVER, f"bgplb notify add --heartbeat --alive --interval 10 {site.web.url}/alive")
    site.enter(site.active, "systemctl stop bgplb-renew.timer")
    site.wait(lambda: id_ in site.told("begun"), "the message", 240)
    assert id_ in site.enter(SERVER, "bgplb problem list")
    assert pings_since(site, "/alive", began_s) and not pings_since(site, "/ok", began_s)


def test_what_is_off_on_purpose_leaves_the_status_ok_and_stays_visible(site):
    began_s = time.time()
    assert "is off" in site.enter(SERVER, "bgplb expose 25565/tcp --optional")
    assert "down (optional)" in site.enter(SERVER, "bgplb expose list")
    site.enter(SERVER, "bgplb problem ack gw-c --for 1d --reason typo", ExitCode.NOT_FOUND)
    site.enter(SERVER, f"bgplb problem ack {site.off} --for 30d --reason 'in repair'")
    site.enter(SERVER, "systemctl restart bgplb-orchestrator")
    printed = site.enter(SERVER, "bgplb status --wait 60")
    assert "Off, but optional: game" in printed and f"(in repair): gateway {site.off}" in printed
    site.enter(SERVER, "bgplb doctor --all")
    site.wait(lambda: pings_since(site, "/ok", began_s), "the heartbeat")
    site.enter(SERVER, f"bgplb problem unack {site.off}; sleep 1; bgplb status", ExitCode.CHECK_FAILED)


def test_the_standby_returns_and_the_optional_service_comes_and_goes(site):
    site.power_on(site.off)
    site.wait_healthy()
    site.wait(lambda: f"GatewayDown/{site.off}" in site.told("ended"), "the message", 300)
    site.wait_healthy()
    epochs, before = site.epochs(), site.told("begun")
    ip(site.service, f"address add {GAME}/24 dev eth0")
    site.wait(lambda: "optional" not in site.status()["verdict"]["text"] and site.fetch(25565), "the game")
    site.wait_healthy()
    ip(site.service, f"address delete {GAME}/24 dev eth0")
    site.wait(lambda: "optional" in site.status()["verdict"]["text"], "the game's end")
    site.enter(SERVER, "sleep 20; bgplb status")  # longer than any message waits
    assert (site.epochs(), site.told("begun")) == (epochs, before)
    assert "is optional, and its service is off" in site.enter(SERVER, "bgplb verify failover")
