"""What a server from the packages tells its users after a reboot or pause. The tests share one site, in order."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from orchestrator.api import ExitCode
from tests.support.notify.receivers import HttpReceiver, inside
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER, first_hop
from tests.support.sites.quick_start import PRINTED_JOIN, QuickStart, get_page

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

DOWN_S = 10


class MonitoredSite(QuickStart):
    """A site with a webhook and a heartbeat monitor outside the server."""

    web: HttpReceiver

    def pings(self):
        return len(self.web.at("/ping"))

    def titles(self):
        return [each.json["title"] for each in self.web.at("/hook")]

    def wait_until_quiet(self):
        """Wait for OK and two more pings, by when any message about the time before would have arrived."""
        self.wait_healthy()
        pings = self.pings()
        self.wait(lambda: self.pings() >= pings + 2, "two pings")
        assert self.served()

    def downtimes(self):
        outages = json.loads(self[SERVER].run("bgplb", "history", "-o", "json"))["outages"]
        return [each for each in outages if each["code"] == "ServerDown" and each["pool"] is None]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with MonitoredSite(tmp_path_factory.mktemp("reboot"), installed=True) as made:
        made.web = made.enter_context(inside(made.internet.pid, HttpReceiver, None, first_hop(PUBLIC)))
        made.enter(SERVER, "bgplb init --open-firewall")
        made.enter(SERVER, "bgplb page on")
        made.enter(SERVER, f"bgplb notify add {made.web.url}/hook")
        made.enter(SERVER, f"bgplb notify add --heartbeat --interval 10 {made.web.url}/ping")
        made.web.requests.clear()
        made.on_each(GATEWAYS, f"{PRINTED_JOIN} --open-firewall")
        made.enter(SERVER, "bgplb expose 443/tcp --to 192.168.1.20:443")
        made.wait_until_quiet()
        yield made


def test_expose_right_after_join_reports_nothing_but_the_hosts_step(site):
    """The port serves nobody until that step is taken, so a user who is slow hears of it, and of its end."""
    reasons = [reason for each in site.web.events("/hook") for reason in each["reasons"]]
    assert [reason for reason in reasons if not reason.endswith("its route is not confirmed")] == []
    assert len(site.titles()) == 2 * len(reasons)


@pytest.mark.parametrize("clean", [True, False], ids=["shutdown", "power cut"])
def test_reboot_sends_no_message_and_is_in_the_history(site, clean):
    owner, before = site.owner(), site.downtimes()
    site.web.requests.clear()
    if clean:
        site[SERVER].type("systemctl stop 'bgplb-*'")
    site.power_off(SERVER)
    time.sleep(DOWN_S)
    site.power_on(SERVER)
    site.wait_until_quiet()
    assert (site.titles(), site.owner()) == ([], owner)
    assert site[SERVER].property("bgplb-bird", "NRestarts") == "0"
    assert "bird.ctl is unreachable" not in site[SERVER].journal("bgplb-edge-agent")
    assert "server down" in site.enter(SERVER, "bgplb history")
    (downtime,) = (each for each in site.downtimes() if each not in before)
    assert downtime["duration_ms"] >= DOWN_S * 1000


@pytest.mark.parametrize(
    "pause_s", [pytest.param(0.8, marks=pytest.mark.chaos), 3, pytest.param(25, marks=pytest.mark.chaos)]
)
def test_pause_sends_no_message(site, pause_s):
    freezer = site[SERVER].group / "cgroup.freeze"
    site.web.requests.clear()
    freezer.write_text("1")
    try:
        time.sleep(pause_s)
    finally:
        freezer.write_text("0")
    site.wait_until_quiet()
    assert site.titles() == []


def test_boot_without_gateways_is_never_ok_and_sends_no_ping(site):
    for name in (SERVER, *GATEWAYS):  # the server goes first, so that etcd keeps a healthy site
        site.power_off(name)
    site.web.requests.clear()
    site.power_on(SERVER)
    verdicts, served = set(), set()

    def sample_until_message():
        with suppress(ConnectionError, json.JSONDecodeError):
            verdicts.add(json.loads(get_page(site[SERVER], "/status.json")[1])["verdict"]["word"])
            _, metrics = get_page(site[SERVER], "/metrics")
            served.update(x.split()[1] for x in metrics.splitlines() if x.startswith("bgplb_pool_served"))
        return site.titles()

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(site.enter, SERVER, "bgplb status --wait 30", ExitCode.TIMED_OUT)
        site.wait(sample_until_message, "the message about the outage", 120)
        waiting.result()
    assert verdicts - {"UNKNOWN"} == {"OUTAGE"}
    assert set(map(float, served)) == {0}
    assert site.pings() == 0
    assert [event["verdict"] for event in site.web.events()] == ["OUTAGE"]
