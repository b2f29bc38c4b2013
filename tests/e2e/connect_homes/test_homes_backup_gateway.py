"""One gateway on fibre and one on a metered line, from the packages and with the default hold-down."""

import json
import time

import pytest

from tests.e2e.connect_homes.homes_site import HomesSite
from tests.e2e.connect_homes.udp_probes import INTERVAL_MS, Probes, start_echo
from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

ORDERED = "expose-udp-7000"
FLAPS, PERIOD_S = 10, 300
COUNT = f"""table ip clients {{
  counter total {{}}
  chain through {{ type filter hook forward priority 0; ip daddr {SERVICE} iifname != "bgplb-p0" counter name total; }}
}}"""


def owners(site):
    return {pool["name"]: pool["owner"] for pool in site.status()["pools"]}


def moves(site):
    return sum(story["moved"] for story in site.history()["stories"] if story["machine"] == ORDERED)


def client_packets_on_lte(site):
    listed = json.loads(site["gw-b"].run("/usr/sbin/nft", "-j", "list", "counter", "ip", "clients", "total"))
    return listed["nftables"][-1]["counter"]["packets"]


@pytest.mark.timed
def test_traffic_returns_to_the_fibre_without_loss_and_a_flapping_fibre_causes_few_moves(tmp_path):
    with HomesSite(tmp_path, tools=["iproute2", "nftables"], installed=True) as site:
        site.put_on_lte("gw-b")
        site.init_and_join_in_turn()
        start_echo(site, 7000)
        start_echo(site, 7001)
        site.wait_healthy()
        assert "Backup: gw-b" in site.enter(SERVER, f"bgplb expose 7000/udp --to {SERVICE} {HIDDEN} --via gw-a,gw-b")
        site.enter(SERVER, f"bgplb expose 7001/udp --to {SERVICE} {HIDDEN}")
        site.wait(lambda: set(owners(site).values()) == {"gw-a"}, "both pools are on the fibre", 90)
        site.wait_healthy()
        before, began_s = moves(site), time.monotonic()

        ordered, plain = Probes(site, 7000), Probes(site, 7001)
        time.sleep(2)
        site.cut()
        site.wait(lambda: set(owners(site).values()) == {"gw-b"}, "the failover")
        time.sleep(2)
        lost = ordered.stop().lost, plain.stop().lost
        print(f"outage with and without an order: {lost[0] * INTERVAL_MS} and {lost[1] * INTERVAL_MS} ms")
        speed.target("outage, against a pool without an order", lost[0] / lost[1], 1.05)
        assert "traffic uses the backup gateway gw-b" in site.enter(SERVER, "bgplb status || true")

        site.enter(SERVER, "bgplb gateway backup gw-b")
        site["gw-b"].run("/usr/sbin/nft", COUNT)
        probes = Probes(site, 7000), Probes(site, 7001)
        site.restore()
        site.wait(lambda: set(owners(site).values()) == {"gw-a"}, "the failback", 120)
        site.wait_healthy()
        results = [each.stop() for each in probes]
        print(f"failback: {results}")
        assert all(each.lost == 0 and each.sent > 1000 for each in results)
        counted = client_packets_on_lte(site)
        new_flows = Probes(site, 7000), Probes(site, 7001)
        time.sleep(5)
        assert [each.stop().lost for each in new_flows] == [0, 0]
        assert client_packets_on_lte(site) == counted > 1000

        interval_s = (began_s + PERIOD_S - time.monotonic()) / (FLAPS - 1)
        for _ in range(FLAPS - 1):
            site.cut()
            time.sleep(interval_s / 4)
            site.restore()
            time.sleep(interval_s * 3 / 4)
        print(f"{FLAPS} flaps caused {moves(site) - before} moves")
        assert moves(site) - before == 3  # the fourth is the last failback
        assert "returns to gw-a once that has worked for 600 s" in site.enter(SERVER, "bgplb status || true")
