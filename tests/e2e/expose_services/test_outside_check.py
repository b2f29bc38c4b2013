"""The README's site behind a provider's firewall. The tests run in order."""

import time
from contextlib import contextmanager

import pytest

from orchestrator.api import ExitCode
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import CLIENT, PUBLIC, SERVER, SERVICE
from tests.support.sites.quick_start import QuickStart

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

CAUSE = "blocked outside the server, probably by its provider's firewall"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with QuickStart(tmp_path_factory.mktemp("outside"), installed=True) as site:
        assert "PASSED" in site.play()
        site.listen(site.service, 80)
        yield site


@contextmanager
def dropping(host, match):
    host.run("nft", f"table inet fault {{ chain c {{ type filter hook forward priority 0; {match} drop; }}; }}")
    try:
        yield
    finally:
        host.run("nft", "delete table inet fault")


def wait_for(site, word, within_s):
    took_s = site.wait(lambda: site.status()["verdict"]["word"] == word, word, within_s, 1)
    print(f"{word} after {took_s:.0f} s: {site.status()['verdict']['text']}")


def test_a_port_that_the_provider_closes_later_is_an_outage_that_moves_nothing(site):
    before = site.epochs()
    with dropping(site.internet, "tcp dport 443"):
        wait_for(site, "OUTAGE", 90)
        assert CAUSE in site.enter(SERVER, "bgplb status", ExitCode.CHECK_FAILED)
    wait_for(site, "OK", 15)
    assert site.epochs() == before


def test_verify_fails_for_a_port_that_has_just_been_closed(site):
    with dropping(site.internet, "tcp dport 443"):
        done = site[SERVER].ask("bgplb", "verify", "failover", timeout_s=120)
        print(done.stdout, done.stderr)
        assert done.returncode and CAUSE in done.stdout + done.stderr and "PASSED" not in done.stdout
    wait_for(site, "OK", 15)


def test_expose_fails_until_a_client_shows_that_only_the_gateways_are_kept_out(site):
    with dropping(site.internet, f"ip saddr != {CLIENT} tcp dport 80"):
        printed = site.enter(
            SERVER, f"bgplb expose 80/tcp --to {SERVICE} {HIDDEN} --allow {CLIENT}", ExitCode.CHECK_FAILED
        )
        assert CAUSE in printed and f"nc -z -w 3 {PUBLIC} 80" in printed and " is served" not in printed
        assert CAUSE in site.enter(SERVER, "bgplb verify failover", ExitCode.REFUSED)
        site.enter(
            SERVER, "bgplb problem list; bgplb problem ack blocked --for 1h --reason test; bgplb status --wait 9"
        )
        site.enter(SERVER, "bgplb problem unack blocked")
        wait_for(site, "UNKNOWN", 10)
        assert site.fetch(80)
        wait_for(site, "OK", 15)
        site.enter(SERVER, "systemctl restart bgplb-edge-agent; bgplb status --wait 60")
        time.sleep(30)
        assert "outside" not in site.enter(SERVER, "bgplb status")


def test_a_block_on_the_server_itself_is_still_found(site):
    with dropping(site[SERVER], "tcp dport 443"):
        wait_for(site, "OUTAGE", 30)
        assert CAUSE not in str(site.status()["verdict"])
    wait_for(site, "OK", 30)
    taking = "chain c { type nat hook prerouting priority -110; tcp dport 443 redirect to :22; }"
    site[SERVER].run("nft", f"table ip other {{ {taking}; }}")
    wait_for(site, "OUTAGE", 30)
    site[SERVER].run("nft", "delete table ip other")
    wait_for(site, "OK", 30)
