"""A site of 0.6.0 with two houses is upgraded through 0.7.0, gets a second server, and is restored. Run in order.

gw-a and gw-b are in the first house. gw-c is in the second, where another device has the service's address.
"""

import json
from contextlib import closing

import pytest
import yaml

from tests.e2e.connect_homes.homes_site import HomesSite
from tests.support.host_step import HIDDEN
from tests.support.notify.receivers import HttpReceiver, inside
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER, SERVICE, fetch_from, ip
from tests.support.sites.quick_start import PRINTED_JOIN
from tests.support.sites.several_servers import ADDRESSES, ECHO, SECOND, SeveralServers
from tests.support.sites.small_internet import NetworkNamespace
from tests.support.sites.upgrading import released_packages

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(900)]

OLD, ORDERED = "expose-tcp-443", "expose-udp-7000"
PRIMARY, GROUP, BACKUP = "192.168.1.21", "/etc/bgplb/manifests/gateways.yaml", "/root/site.backup"


class UpgradedHouses(HomesSite, SeveralServers):
    command_s = 200

    def answer(self, server, port):
        """The host that answers through `server` and the source that it sees, or []."""
        return fetch_from(self.client, ADDRESSES[server], port)

    def await_answers(self, port, host, gateway, servers=(SERVER, SECOND)):
        expected = [host, self.addresses[gateway]]
        self.wait(lambda: all(self.answer(each, port) == expected for each in servers), f"{expected} at {port}", 90)

    def await_message(self, text):
        self.wait(lambda: text in json.dumps(self.receiver.events()), f"a message with {text!r}", 90)


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return released_packages("0.6.0", tmp_path_factory.getbasetemp())


@pytest.fixture(scope="module")
def site(tmp_path_factory, released):
    """It has one gateway in each house."""
    with UpgradedHouses(tmp_path_factory.mktemp("old"), tools=["iproute2"]) as site:
        site.elsewhere.add("gw-c")
        site.add_hosts({"gw-c": "192.168.1.13"})
        assert site.other_device
        site.boot(SECOND, packages=released)
        site.enter(SERVER, "bgplb init --open-firewall")
        site.enter("gw-a", f"{PRINTED_JOIN} --open-firewall")
        site.enter(
            SERVER, f"bgplb expose 443/tcp --to {SERVICE} {HIDDEN}; bgplb expose 444/tcp --to {SERVICE}:443 {HIDDEN}"
        )
        site.enter("gw-c", f"{PRINTED_JOIN} --open-firewall")
        site.wait_healthy()
        yield site


def test_the_upgrade_keeps_the_standby_and_returns_the_pool_to_its_house(site, tmp_path_factory):
    site.install_packages(released_packages("0.7.0", tmp_path_factory.getbasetemp()))
    site.enter(SERVER, "bgplb upgrade")
    site.enter(SERVER, "bgplb expose 444/tcp --via gw-a")
    for name in ("gw-c", "gw-a"):
        site.enter(name, "bgplb upgrade")
    assert [each["machine"] for each in site.history()["stories"] if each["moved"]] == [OLD, OLD]
    site.enter(SERVER, "bgplb expose remove 444/tcp")
    site.wait(lambda: len(site.status().get("lans", ())) == 2, "both LANs")
    site.install_packages()
    for name in (SERVER, "gw-c", "gw-a"):
        site.enter(name, "bgplb upgrade")
    site.wait(site.served, "the first house")
    assert "standby gw-c is not on the LAN of gw-a" in site.enter(SERVER, "bgplb status --wait 60")
    assert site.pool(OLD)["standby"] == "gw-c"


def test_the_warnings_command_drops_that_standby(site):
    site.enter(SERVER, "bgplb expose 443/tcp --lan gw-a")
    site.enter("gw-b", f"{PRINTED_JOIN} --open-firewall")
    site.wait(lambda: site.pool(OLD).get("allowed_gateways") == list(GATEWAYS), "the new standby")
    assert "not on the LAN" not in site.enter(SERVER, "bgplb status --wait 60")
    site.strays = site.all_packets_at_second_house()


def test_two_servers_fail_over_and_back_in_the_pools_order(site):
    group = yaml.safe_load(site[SERVER].read(GROUP))
    group["spec"]["failover"]["failbackDelaySeconds"] = 5
    site[SERVER].write(GROUP, yaml.safe_dump(group))
    site.receiver = site.enter_context(inside(site.client.pid, HttpReceiver, None, CLIENT))
    site.enter(SERVER, f"bgplb notify add json://{CLIENT}:{site.receiver.port}/")
    site.add_server(SECOND)
    site._start(site.service, "-c", ECHO)
    site.enter(SECOND, f"bgplb expose 7000/udp --to {SERVICE} {HIDDEN} --check host --via gw-a,gw-b")
    site.enter(SECOND, "bgplb gateway backup gw-b")
    site.await_answers(443, "service", "gw-a")
    site.wait_healthy()
    site.power_off("gw-a")
    site.await_answers(443, "service", "gw-b")
    site.await_message("backup gateway")
    with site.no_loss(SERVER, SECOND):
        site.power_on("gw-a")
        site.await_answers(443, "service", "gw-a")
        site.wait_healthy()
    assert (site.pool(ORDERED)["owner"], site.all_packets_at_second_house()) == ("gw-a", site.strays)


def test_two_servers_reach_the_backup_of_a_named_backend(site):
    site.primary = site.enter_context(closing(NetworkNamespace("primary")))
    site._connect(site.primary, PRIMARY)
    site.listen(site.primary, 443)
    for name in GATEWAYS:
        site[name].type(f"echo {PRIMARY} nas.lan >>/etc/hosts")
    site.enter(SERVER, f"bgplb expose 8443/tcp --to nas.lan:443 {HIDDEN} --backup {SERVICE} --lan gw-a")
    site.await_answers(8443, "primary", "gw-a")
    ip(site.router, "link set primary down")
    site.await_answers(8443, "service", "gw-a")
    site.await_message("OnBackupBackend")
    ip(site.router, "link set primary up")
    site.await_answers(8443, "primary", "gw-a")
    site.wait_healthy()


def test_the_second_server_keeps_to_the_house_without_etcd(site):
    site.enter(SERVER, f"bgplb backup {BACKUP}")
    site.power_off(SERVER)
    site.power_off("gw-a")
    site.await_answers(443, "service", "gw-b", [SECOND])
    site.power_off("gw-b")
    assert [site.answer(SECOND, port) for port in (443, 8443) * 3] == [[]] * 6
    assert site.all_packets_at_second_house() == site.strays


def test_a_restore_while_the_first_house_is_off_keeps_every_choice(site):
    site.power_off(SECOND)
    site.power_on(SERVER)
    site.enter(SERVER, f"bgplb restore --force --open-firewall {BACKUP}")
    site.wait(lambda: any(each["ready"] for each in site.status()["gateways"]), "gw-c", 120)
    assert [site.answer(SERVER, port) for port in (443, 8443) * 3] == [[]] * 6
    assert site.status()["verdict"]["word"] == "OUTAGE"
    for gateway in reversed(GATEWAYS):
        site.power_on(gateway)
        site.await_answers(443, "service", gateway, [SERVER])
        site.await_answers(8443, "primary", gateway, [SERVER])
    site.wait_healthy()
    assert site.all_packets_at_second_house() == site.strays
