"""Faults of failback, backups, names and equal LANs that other projects have reported, played from the packages.

gw-a and gw-b are in the first house, with the hosts A and B. gw-c is in the second, where C has A's address.
Each test has its own ports, and leaves the site as it found it.
"""

import json
import time

import pytest
import yaml

from tests.e2e.connect_homes.homes_site import HomesSite
from tests.support.host_step import HIDDEN
from tests.support.sites.backup_site import A, B, BackupSite
from tests.support.sites.home_site import CLIENT, GATEWAYS, SERVER
from tests.support.sites.quick_start import PRINTED_JOIN

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(600)]

DNS, GROUP = "192.168.1.53", "/etc/bgplb/manifests/gateways.yaml"
DNSMASQ = "dnsmasq -k --conf-file=/dev/null --no-resolv --no-hosts --local=/lan/"
SHORT_DELAY_S, LONG_DELAY_S = 3, 3600


class ReportedFaultsSite(BackupSite, HomesSite):
    firewall = ()

    def set_up(self):
        super().set_up()
        self.backends["C"] = self.other_device
        self.elsewhere.add("gw-c")
        self.add_hosts({"gw-c": "192.168.1.13", "dns": DNS})
        self.enter("gw-c", f"{PRINTED_JOIN} --open-firewall")
        for name in GATEWAYS:
            self[name].type(f"rm -f /etc/resolv.conf; echo nameserver {DNS} >/etc/resolv.conf")

    def set_failback_delay(self, seconds):
        group = yaml.safe_load(self[SERVER].read(GROUP))
        group["spec"]["failover"]["failbackDelaySeconds"] = seconds
        self[SERVER].write(GROUP, yaml.safe_dump(group))

    def stop_dns(self):
        self["dns"].ask("systemctl", "stop", "dnsmasq")

    def start_dns(self, address):
        """Serve `address` for nas.lan."""
        self.stop_dns()
        self["dns"].type(f"systemd-run -q --collect --unit=dnsmasq {DNSMASQ} --host-record=nas.lan,{address}")
        self.wait(lambda: self["dns"].run("ss", "-Hlun", "sport = 53"), "dnsmasq")

    def await_owner(self, pool, gateway):
        self.wait(lambda: self.pool(pool)["owner"] == gateway, f"{gateway} has {pool}", 45)

    def await_text(self, text):
        self.wait(lambda: text in json.dumps(self.status()["verdict"]), f"the status says {text!r}", 45)


@pytest.fixture(scope="module")
def shared_site(tmp_path_factory):
    with ReportedFaultsSite(
        tmp_path_factory.mktemp("reports"), tools=["iproute2", "dnsmasq-base"], installed=True
    ) as site:
        site.set_up()
        yield site


@pytest.fixture
def site(shared_site):
    yield shared_site
    shared_site.enter(SERVER, "bgplb status || true; bgplb history -n 8")
    for name in GATEWAYS:
        if not shared_site[name].pid:
            shared_site.power_on(name)
        shared_site[name].ask("ip", "route", "delete", "blackhole", A)
    for pool in shared_site.status()["pools"]:
        shared_site.enter(SERVER, f"bgplb expose remove {pool['name']} --wait 0 >/dev/null")
    shared_site.wait(lambda: not shared_site.status()["pools"], "no pools")
    shared_site.wait_healthy()


def test_a_saved_address_that_is_out_of_date_gets_no_client_by_a_failback(site):
    """haproxy/haproxy#1387: a restart loaded old addresses from the state file, and DNS did not correct them.

    The name changes while the preferred gateway is off. Its old address keeps answering, and DNS is down at the boot.
    """
    site.set_failback_delay(SHORT_DELAY_S)
    site.start_dns(A)
    site.start("A", 81)
    site.start("B", 81)
    site.enter(SERVER, f"bgplb expose 81/tcp --to nas.lan {HIDDEN} --via gw-a,gw-b")
    site.await_owner("expose-tcp-81", "gw-a")
    site.wait_healthy()
    with site.clients("load", 81) as load:
        assert site.await_requests(load) == {"A"}
        site.power_off("gw-a")
        site.start_dns(B)
        changed_s = site.await_answer(load, "B", time.monotonic())
        site.stop_dns()
        site.power_on("gw-a")
        site.await_text(f"{A} on gw-a")
        time.sleep(6 * SHORT_DELAY_S)
        site.enter(SERVER, "bgplb status", 1)
        assert load.answers(changed_s) == {"B"}
        site.start_dns(B)
        site.await_owner("expose-tcp-81", "gw-a")
        site.await_requests(load)
        assert (site.await_requests(load), "A" in load.answers(changed_s)) == ({"B"}, False)


def test_edits_send_no_client_to_a_dead_primary(site):
    """haproxy/haproxy#918: each reload for a new ACL or frontend took failed servers for healthy until their check."""
    site.start("A", 82)
    for port in (82, 83, 84):
        site.start("B", port)
    site.enter(SERVER, f"bgplb expose 82/tcp --to {A} {HIDDEN} --backup {B} --lan gw-a")
    with site.clients("load", 82) as load:
        switched_s = site.await_answer(load, "B", site.kill("A", 82))
        site.await_verdict("DEGRADED", "OnBackupBackend")
        moves = site.moves()
        for edit in (
            "82/tcp --deny 198.51.100.77 --limit 1000",
            "82/tcp --http-path /health --check-interval 3",
            f"83/tcp --to {A} {HIDDEN} --backup {B} --lan gw-a --share-pool",
            f"84/tcp --to {B} {HIDDEN} --lan gw-a",
        ):
            site.enter(SERVER, f"bgplb expose {edit} --wait 0")
            site.await_requests(load, 80)
            assert load.answers(switched_s) == {"B"}, edit
        with site.clients("load", 83) as added:
            assert site.await_requests(added) == {"B"}
        site.await_verdict("DEGRADED", "OnBackupBackend")
        assert (load.answers(switched_s), site.moves()) == ({"B"}, moves)


def test_the_hold_down_prolongs_no_outage(site):
    """acassen/keepalived#80: after a power loss on all routers, none served until `preempt_delay` had passed."""
    site.set_failback_delay(LONG_DELAY_S)
    site.start("A", 85)
    assert f"at least {LONG_DELAY_S} s" in site.enter(SERVER, f"bgplb expose 85/tcp --to {A} {HIDDEN} --via gw-a,gw-b")
    site.await_owner("expose-tcp-85", "gw-a")
    site.wait_healthy()
    with site.clients("load", 85) as load:
        site.power_off("gw-a")
        site.await_owner("expose-tcp-85", "gw-b")
        site.power_off("gw-b")
        site.power_on("gw-a")
        booted_s = time.monotonic()
        print(f"served {site.await_answer(load, 'A', booted_s) - booted_s:.1f} s after the boot")
        site.await_owner("expose-tcp-85", "gw-a")
        site.await_requests(load)
        settled_s = time.monotonic()
        site.set_failback_delay(LONG_DELAY_S + 1)  # there, a reload started the delay too
        site.power_on("gw-b")
        site.wait_healthy()
        assert (load.answers(settled_s), site.pool("expose-tcp-85")["owner"]) == ({"A"}, "gw-a")


def test_equal_addresses_in_two_houses_are_two_services(site):
    """tailscale/tailscale#2350: two sites with one subnet counted as a failover pair, so only one could be used."""
    site.enter(SERVER, "bgplb expose range 192.168.1.240-192.168.1.247")
    houses = ("A", 8086, "gw-a"), ("C", 9086, "gw-c")
    for name, port, lan in houses:
        site.start(name, 86)
        site.enter(SERVER, f"bgplb expose {port}/tcp --to {A}:86 --lan {lan} --keep-client-address --wait 0 >/dev/null")
    for name, _, lan in houses:
        site.route_replies(name, A, "--lan", lan)
    site.wait_healthy()
    with site.clients("load", 8086) as first, site.clients("load", 9086) as second:
        assert (site.await_requests(first), site.await_requests(second)) == ({"A"}, {"C"})
        site.kill("C", 86)
        site.await_text("ServiceDown/expose-tcp-9086")
        assert {(each.answer, each.source) for each in first.requests()} == {("A", CLIENT)}
        assert {(x.answer, x.source) for x in second.requests() if not x.answer.startswith("!")} == {("C", CLIENT)}


def test_a_preferred_gateway_that_is_up_but_misses_the_service_is_passed_over(site):
    """tailscale/tailscale#16357: the first subnet router kept the traffic while it could not reach the destination."""
    site.set_failback_delay(SHORT_DELAY_S)
    site.start("A", 87)
    site.start("C", 87)
    site.enter(SERVER, f"bgplb expose 87/tcp --to {A} {HIDDEN} --via gw-a,gw-b --no-keep-connections")
    site.await_owner("expose-tcp-87", "gw-a")
    site.wait_healthy()
    with site.clients("load", 87) as load:
        site["gw-a"].run("ip", "route", "add", "blackhole", A)
        site.await_owner("expose-tcp-87", "gw-b")
        site.await_answer(load, "A", time.monotonic())
        moves = site.moves()
        time.sleep(4 * SHORT_DELAY_S)
        assert (site.await_requests(load), site.moves()) == ({"A"}, moves)
        site["gw-a"].run("ip", "route", "delete", "blackhole", A)
        site.await_owner("expose-tcp-87", "gw-a")
        site.await_requests(load)  # the move resets open connections
        assert (site.await_requests(load), "C" in load.answers()) == ({"A"}, False)
