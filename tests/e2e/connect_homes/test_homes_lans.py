"""Gateways from the packages and behind ufw find out which of them share a LAN. The tests run in order."""

import sys

import pytest

from tests.e2e.connect_homes.homes_site import HomesSite, counted_packets
from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.sites.home_site import SERVER, SERVICE, ip
from tests.support.sites.quick_start import PRINTED_JOIN

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(900)]

APART, TOGETHER = {"gw-a": ["gw-a"], "gw-b": ["gw-b"]}, {"gw-a": ["gw-a", "gw-b"]}
MARKED_PORT = 40404
SEND = f"""
import contextlib, socket, sys
source, *destinations = sys.argv[1:]
for destination in destinations:
    for kind, port in ((socket.SOCK_STREAM, 443), (socket.SOCK_STREAM, 22), (socket.SOCK_DGRAM, 5353)):
        with socket.socket(type=kind) as sock, contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"bgplb-e0")
            sock.bind((source, {MARKED_PORT}))
            sock.settimeout(0.15)
            sock.connect((destination, port))
            sock.send(b"x")
"""
COUNT = f"""table inet seen {{
  counter marked {{}}
  chain in {{
    type filter hook prerouting priority -400
    iifname "bgplb-*" th sport {MARKED_PORT} counter name marked
  }}
}}"""


class SurveyedSite(HomesSite):
    def lans(self) -> dict[str, list[str]]:
        return {lan["name"]: lan["gateways"] for lan in self.status().get("lans", ()) if lan["gateways"]}

    def marked_packets(self, host: str) -> int:
        return counted_packets(self[host], "inet", "seen", "marked")

    def carry(self, move) -> None:
        self["gw-b"].run("systemctl", "stop", "bgplb-node-agent")
        move("gw-b")
        self["gw-b"].run("systemctl", "start", "bgplb-node-agent")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SurveyedSite(tmp_path_factory.mktemp("lans"), tools=["iproute2"], installed=True) as made:
        made.enter(SERVER, "bgplb init --open-firewall")
        assert "LAN gw-a" not in made.enter("gw-a", f"{PRINTED_JOIN} --open-firewall")
        made.enter(SERVER, f"bgplb expose 443/tcp --to {SERVICE} {HIDDEN}")
        yield made


def test_join_and_status_tell_of_the_second_house(site: SurveyedSite) -> None:
    site.move_to_second_house()
    assert "on the LAN gw-b, apart from gw-a" in site.enter("gw-b", f"{PRINTED_JOIN} --open-firewall")
    assert site.lans() == APART
    site.wait_healthy()
    assert "GATEWAY  LAN" in site.enter(SERVER, "bgplb status")
    assert site.all_packets_at_second_house() == 0


def test_a_gateway_reaches_nothing_in_the_other_house_through_its_tunnel(site: SurveyedSite) -> None:
    """It sends from its tunnel address and from its own pool's, to everything that the first house has."""
    site.enter(SERVER, f"bgplb expose 8443/tcp --to {SERVICE}:443 {HIDDEN} --lan gw-b")
    pools = {pool["owner"]: pool["prefixes"][0].partition("/")[0] for pool in site.status()["pools"]}
    ip(site["gw-b"], f"address add {pools['gw-b']}/32 dev lo")
    for host in (SERVER, "gw-a"):
        site[host].run("nft", COUNT)
    send = "nsenter", f"--target={site['gw-b'].pid}", "--net", sys.executable, "-I", "-S", "-c", SEND
    for source in ("10.77.1.1", pools["gw-b"]):
        for target in (pools["gw-a"], "10.77.0.1", "10.78.0.1", "192.168.1.11", SERVICE):
            before = site.marked_packets(SERVER)
            site.internet.run(*send, source, target)
            site.wait(lambda at_least=before + 2: site.marked_packets(SERVER) >= at_least, "packets at the server")
    ip(site["gw-b"], f"address delete {pools['gw-b']}/32 dev lo")
    assert site.marked_packets("gw-a") == 0
    assert site.served()
    site.enter(SERVER, "bgplb expose remove 8443/tcp")


def test_a_new_router_changes_no_lan(site: SurveyedSite) -> None:
    for number, (router, gateway) in enumerate(((site.router, "gw-a"), (site.router2, "gw-b"))):
        ip(router, f"link set lan address 02:04:00:00:00:0{number}")
        ip(site[gateway], "neighbour flush dev eth0")
    ip(site.service, "neighbour flush dev eth0")

    def has_surveyed(gateway: str) -> bool:
        log = site[gateway].run("journalctl", "-u", "bgplb-node-agent", "-o", "cat")
        return "LAN survey ended" in log.partition("02:04:00:00:00:0")[2]

    site.wait(lambda: all(map(has_surveyed, APART)), "a survey with the new routers")
    assert site.lans() == APART


@pytest.mark.timed
def test_a_carried_gateway_joins_the_lan_even_with_another_router(site: SurveyedSite) -> None:
    site.put_on_lte("gw-b")
    site.carry(site.move_to_first_house)
    speed.target("s until a carried gateway has its new LAN", site.wait(lambda: site.lans() == TOGETHER, "one LAN"), 10)
    site.wait(lambda: site.status()["pools"][0]["standby"] == "gw-b", "the standby")


def test_a_gateway_that_is_carried_off_leaves_its_lan(site: SurveyedSite) -> None:
    packets = site.client_packets_at_second_house()
    site.carry(site.move_to_second_house)
    site.wait(lambda: site.lans() == APART, "two LANs")
    site.wait(lambda: site.status()["pools"][0]["standby"] is None, "the loss of the standby")
    assert site.served()
    assert site.client_packets_at_second_house() == packets
