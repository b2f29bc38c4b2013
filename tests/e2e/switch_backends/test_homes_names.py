"""A backend by name, from the packages, with dnsmasq as the LAN's DHCP and DNS server. The tests run in order."""

import json
import socket
import time

import pytest

from tests.support import speed
from tests.support.host_step import HIDDEN
from tests.support.internals import in_namespace
from tests.support.sites.home_site import GATEWAYS, PUBLIC, SERVER, ip
from tests.support.sites.quick_start import COMMANDS, QuickStart

pytestmark = [pytest.mark.root, pytest.mark.chaos, pytest.mark.timeout(600)]

DNS, FIRST, SECOND, THIRD, FOURTH = (f"192.168.1.{host}" for host in (53, 50, 51, 52, 54))
POOL, TTL_S, ALLOWANCE_S = "expose-tcp-7", 15, 10
DNSMASQ = "systemd-run -q --collect --unit=dnsmasq dnsmasq -k --conf-file=/dev/null --no-resolv --no-hosts"
ROUTER = (
    "--domain=lan --local=/lan/ --no-ping --dhcp-authoritative --dhcp-range=192.168.1.0,static,12h "
    "--dhcp-hostsfile=/etc/reservations --dhcp-leasefile=/var/lib/leases"
)
ON_LEASE = '#!/bin/sh\n[ "$1" != bound ] || ip address replace "$ip/24" dev eth0\n'
ECHO = """
import contextlib, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            while self.request.recv(1):
                self.request.sendall(self.request.getsockname()[0].encode())
socketserver.ThreadingTCPServer(("", 7), Echo).serve_forever()
"""


class NamedBackendSite(QuickStart):
    firewall = ()

    def start_dns(self, options=""):
        self["dns"].type(f"systemctl stop dnsmasq 2>/dev/null || true; {DNSMASQ} {ROUTER} {options}")
        self.wait(lambda: self["dns"].run("ss", "-Hlun", "sport = 67"), "dnsmasq")

    def lease(self, address):
        """Have DHCP give the NAS another address. It keeps those that it has."""
        self["dns"].type(f"echo nas,{address} >/etc/reservations; systemctl kill -s HUP dnsmasq")
        self["nas"].type("busybox udhcpc -fqn -T 1 -t 10 -i eth0 -x hostname:nas -s /root/on-lease")

    def connect(self):
        with in_namespace(f"/proc/{self.client.pid}/ns/net"):
            return socket.create_connection((PUBLIC, 7), 1)

    def answering(self):
        """The address at which the NAS gets a new connection, or ""."""
        try:
            with self.connect() as connection:
                return ask(connection)
        except OSError:
            return ""

    def wait_for_problem(self, id_):
        def listed():
            return [x for x in self.status()["verdict"].get("problems", ()) if id_ in x["ids"]] or time.sleep(1)

        self.wait(listed, id_, 90)
        return listed()[0]


def ask(connection):
    connection.sendall(b"?")
    return connection.recv(100).decode()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with NamedBackendSite(
        tmp_path_factory.mktemp("names"), tools=["iproute2", "dnsmasq-base", "busybox"], installed=True
    ) as site:
        site.add_hosts({"dns": DNS, "nas": FIRST})
        site["dns"].write("/etc/reservations", "")
        site["nas"].write("/root/on-lease", ON_LEASE, 0o755)
        site["nas"].type("echo 1 >/proc/sys/net/ipv4/conf/eth0/promote_secondaries")
        site._start(site["nas"], "-c", ECHO)
        site.start_dns()
        site.lease(FIRST)
        for name in GATEWAYS:
            site[name].type(f"rm -f /etc/resolv.conf; printf 'search lan\\nnameserver {DNS}\\n' >/etc/resolv.conf")
        site.play([(host, command) for host, command in COMMANDS if command.startswith(("bgplb init", "bgplb join"))])
        yield site


def test_a_name_that_does_not_exist_is_explained(site):
    output = site.enter(SERVER, f"bgplb expose 7/tcp --to nsa.lan {HIDDEN}", exit_code=1)
    assert "nsa.lan has no address on gw-a, gw-b: the name does not exist" in output
    assert not site.answering()


def test_a_name_is_served_and_shown_with_its_address(site):
    assert f"-> nas.lan:7 ({FIRST}) is served" in site.enter(SERVER, f"bgplb expose 7/tcp --to nas.lan {HIDDEN}")
    assert site.answering() == FIRST
    assert f"nas.lan is {FIRST}" in site.enter(SERVER, "bgplb status --wait 60")
    assert f"nas.lan:7 ({FIRST})" in site.enter(SERVER, "bgplb expose list")


def test_open_connections_outlast_a_change_between_address_and_name(site):
    with site.connect() as connection:
        for target in (FIRST, "nas"):  # the second needs the search domain
            site.enter(SERVER, f"bgplb expose 7/tcp --to {target} {HIDDEN}")
            assert ask(connection) == FIRST
        site.enter(SERVER, f"bgplb expose 7/tcp --to nas.lan {HIDDEN}")
        assert ask(connection) == FIRST


@pytest.mark.timed
def test_new_connections_follow_a_new_lease_and_open_ones_stay(site):
    site.wait_healthy()
    epoch = site.pool(POOL)["epoch"]
    with site.connect() as connection:
        site.lease(SECOND)
        took_s = site.wait(lambda: site.answering() == SECOND, "the new address")
        speed.target("a new lease with TTL 0 is served, in s", took_s, ALLOWANCE_S)
        assert ask(connection) == FIRST
    site.wait_healthy()
    assert site.pool(POOL)["epoch"] == epoch
    assert f"nas.lan is {SECOND}" in site.enter(SERVER, "bgplb history")


@pytest.mark.timed
def test_a_host_that_loses_its_address_before_it_gets_another_moves_no_pool(site):
    epoch = site.pool(POOL)["epoch"]
    ip(site["nas"], "-4 address flush dev eth0")
    site.wait_for_problem("ServiceDown/expose-tcp-7")
    site.lease(THIRD)
    took_s = site.wait(lambda: site.answering() == THIRD, "the new address")
    speed.target("a new lease after an outage is served, in s", took_s, ALLOWANCE_S)
    site.wait_healthy()
    assert site.pool(POOL)["epoch"] == epoch


def test_gateways_that_disagree_are_reported(site):
    standby = site.standby()
    ip(site["nas"], f"address add {FIRST}/24 dev eth0")
    site[standby].type(f"echo {FIRST} nas.lan >>/etc/hosts")
    problem = site.wait_for_problem("NameDisputed/expose-tcp-7")
    assert f"nas.lan is {THIRD} on {site.owner()}, but {FIRST} on {standby}" in problem["text"]
    site.enter(SERVER, "bgplb status", exit_code=1)
    site[standby].type("sed -i /nas.lan/d /etc/hosts")
    site.wait_healthy()


def test_the_last_address_outlives_a_dns_outage_and_a_reboot(site):
    owner, standby, epoch = site.owner(), site.standby(), site.pool(POOL)["epoch"]
    site["dns"].type("systemctl stop dnsmasq")
    site.power_off(standby)
    site.power_on(standby)
    for name in GATEWAYS:
        problem = site.wait_for_problem(f"resolver/{name}")
        assert f"{THIRD} for nas.lan" in problem["text"] and not problem["urgent"]
    site.wait_healthy()
    assert (site.pool(POOL)["epoch"], site.answering()) == (epoch, THIRD)
    site.power_off(owner)
    site.wait(lambda: site.answering() == THIRD, "the standby")
    site.power_on(owner)
    site.start_dns(f"--dhcp-ttl={TTL_S}")
    site.wait(lambda: "resolver" not in json.dumps(site.status().get("warnings")) or time.sleep(1), "no warning")
    site.wait_healthy()


@pytest.mark.timed
def test_a_cached_answer_is_replaced_after_its_ttl_and_without_etcd(site):
    for name in GATEWAYS:
        site[name].type(f"{DNSMASQ} --bind-interfaces --listen-address=127.0.0.1 --server={DNS}")
        site.wait(lambda host=site[name]: host.run("ss", "-Hlun", "sport = 53"), "the cache")
        site[name].type("echo nameserver 127.0.0.1 >/etc/resolv.conf; getent ahostsv4 nas.lan")
    site[SERVER].type("systemctl stop bgplb-etcd")
    site.lease(FOURTH)
    took_s = site.wait(lambda: site.answering() == FOURTH, "the new address")
    speed.target(f"a new lease with a TTL of {TTL_S} s is served, in s", took_s, TTL_S + ALLOWANCE_S)
    site[SERVER].type("systemctl start bgplb-etcd")
    site.wait_healthy()


def test_a_session_address_keeps_connections_to_a_name(site):
    site.enter(SERVER, "bgplb expose range 192.168.1.240-192.168.1.243")
    assert "Open connections survive" in site.enter(SERVER, "bgplb expose 7/tcp --keep-connections")
    site.wait_healthy()
    with site.connect() as connection:
        address, standby = ask(connection), site.standby()
        site.enter(SERVER, f"bgplb pool move expose-tcp-7 --to {standby} --reason test")
        site.wait_healthy()
        connection.settimeout(10)
        assert (site.owner(), ask(connection)) == (standby, address)


def test_removal_forgets_the_name(site):
    site.enter(SERVER, "bgplb expose remove 7/tcp")
    for name in GATEWAYS:
        site.wait(lambda host=site[name]: "nas.lan" not in host.read("/var/lib/bgplb/node.json"), "an empty state")
    site.wait_healthy()
