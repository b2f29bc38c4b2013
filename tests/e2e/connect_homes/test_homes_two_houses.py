"""Two houses with one address range, from the packages: the second one's device never gets the first one's clients."""

import threading
import time
from collections import Counter
from contextlib import contextmanager

import pytest

from tests.e2e.connect_homes.homes_site import OTHER_DEVICE, HomesSite
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE
from tests.support.sites.quick_start import PRINTED_JOIN
from tests.support.sites.several_servers import SeveralServers

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]


class TwoHouses(HomesSite, SeveralServers):
    pass


@contextmanager
def clients(site):
    """Keep connecting to port 443, and count who answers."""
    answers, stop = Counter(), threading.Event()

    def ask():
        while not stop.wait(0.2):
            answers.update(site.fetch()[:1])

    (thread := threading.Thread(target=ask)).start()
    try:
        yield answers
    finally:
        stop.set()
        thread.join()


def interrupt(site, begin, end):
    begin()
    site.wait(lambda: not site.served(), "the outage")
    time.sleep(10)
    end()
    site.wait(site.served, "the first house serves again", 120)


def test_no_client_reaches_the_wrong_house_through_cuts_reboots_and_a_stopped_etcd(tmp_path):
    with TwoHouses(tmp_path, installed=True) as site:
        site.move_to_second_house("gw-b")
        site.enter(SERVER, "bgplb init --open-firewall")
        site.enter("gw-a", f"{PRINTED_JOIN} --open-firewall")
        site.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE} {HIDDEN}")
        with clients(site) as answers:
            site.enter("gw-b", f"{PRINTED_JOIN} --open-firewall")
            site.wait(
                lambda: "--lan gw-b" in site[SERVER].ask("bgplb", "expose", "80", "--to", SERVICE, "--dry-run").stderr,
                "expose asks which house",
            )
            assert "gw-a is the only gateway that may hold expose-tcp-443" in site.enter(
                SERVER, "bgplb status --wait 60"
            )
            interrupt(site, site.cut, site.restore)
            interrupt(site, lambda: site.power_off("gw-a"), lambda: site.power_on("gw-a"))
            site[SERVER].run("systemctl", "stop", "bgplb-etcd")
            interrupt(site, site.cut, site.restore)
            site.power_off("gw-a")
            for name in ("gw-b", SERVER):  # they return before the first house does
                site.power_off(name)
                site.power_on(name)
            site.wait(lambda: "OUTAGE" in site[SERVER].ask("bgplb", "status").stdout, "the server is back", 120)
            interrupt(site, lambda: None, lambda: site.power_on("gw-a"))
            site.wait_healthy()
        print(answers, site.all_packets_at_second_house())
        assert (set(answers), site.all_packets_at_second_house()) == ({"service"}, 0)

        site.enter(SERVER, f"bgplb expose 8443/tcp --to {SERVICE}:443 {HIDDEN} --lan gw-b")
        assert (site.fetch(8443)[0], site.served(), site.client_packets_at_second_house() > 0) == (
            OTHER_DEVICE,
            True,
            True,
        )
        site.enter(SERVER, "bgplb expose 443/tcp --via gw-a,gw-b; bgplb expose list")
        site.wait_healthy()
        site.cut()
        site.wait(lambda: site.fetch()[:1] == [OTHER_DEVICE], "the second house takes over, as the user said")
        site.enter(SERVER, f"bgplb expose 8443/tcp --to {SERVICE}:9 {HIDDEN} --backup {SERVICE}:443")
        site.wait(lambda: site.idle_daemons() == 3, "idle mode on a backup gateway and a backup backend", 150)
