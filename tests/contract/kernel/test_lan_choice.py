"""Which network `bgplb join` takes for the LAN, on hosts with real interfaces, routes, NAT rules and flows."""

import json
import socket
import sys

import pytest

from dataplane.host.namespace import in_namespace
from tests.support.kernel.namespaces import inside, ip, need

pytestmark = [pytest.mark.root, pytest.mark.slow]

ASKS = "asks"
MASQUERADE = 'oifname "wan0" masquerade'
FIND = """
import asyncio, json, sys, types
from orchestrator.site import local_network
from orchestrator.site.setup.lan import LanUnclear, find_lan
def say(value):
    print(json.dumps(value))
env, route = types.SimpleNamespace(report=say, progress=say), asyncio.run(local_network.uplink("203.0.113.10"))
try:
    lan = asyncio.run(find_lan(env, route, tuple(sys.argv[2:]), can_ask=bool(sys.argv[1])))
    say([lan.address, *lan.targets])
except LanUnclear as unclear:
    say(str(unclear))
    say(None)
"""


class Host:
    def __init__(self, namespace, outside):
        self.namespace, self.outside, self.said = namespace, outside, []

    def ip(self, *commands):
        for command in commands:
            ip("-n", self.namespace, *command.split())

    def port(self, name, address="", via="", bridge=""):
        self.ip(f"link add {name} up type veth peer name {name} netns {self.outside}")
        ip("-n", self.outside, "link", "set", name, "up")
        if bridge:
            self.ip(f"link add {bridge} up type bridge forward_delay 0", f"link set {name} master {bridge}")
        self._configure(bridge or name, address, via)

    def tunnel(self, name, address, mode="tun"):
        """As PPP or a VPN, with the default route."""
        self.ip(f"tuntap add {name} mode {mode}", f"link set {name} up", f"address add {address} dev {name}")
        self.ip(f"route add 0.0.0.0/1 dev {name}", f"route add 128.0.0.0/1 dev {name}")

    def _configure(self, name, address, via):
        self.ip(*([f"address add {address} dev {name}"] if address else []))
        self.ip(*([f"route add default via {via} dev {name} onlink"] if via else []))

    def nat(self, *rules):
        chain = f"table ip nat {{ chain out {{ type nat hook postrouting priority 100; {'; '.join(rules)}; }}; }}"
        for command in (("nft", chain), ("sysctl", "-qw", "net.ipv4.ip_forward=1")):
            assert (done := inside(self.namespace, *command)).returncode == 0, done.stderr

    def lan(self, *targets, can_ask=False):
        """The LAN address and the ping targets, or ASKS."""
        done = inside(self.namespace, sys.executable, "-c", FIND, "yes" * can_ask, *targets)
        assert done.returncode == 0, done.stderr
        *said, result = map(json.loads, done.stdout.splitlines())
        self.said += said
        return tuple(result) if result else ASKS


@pytest.fixture
def host(make_namespace):
    need("nft")
    return Host(make_namespace(), make_namespace())


@pytest.mark.parametrize("bridge", ["", "vmbr0"])
def test_containers_guests_vpns_and_dead_ports_raise_no_question(host, bridge):
    host.port("eth0", "192.168.1.11/24", "192.168.1.1", bridge)
    host.port("wlan0", "192.168.1.111/24")
    host.port("veth1a2b", "172.17.0.1/16", bridge="docker0")
    host.port("vboxnet0", "192.168.56.1/24")
    host.port("eth1", "10.1.0.1/24")
    ip("-n", host.outside, "link", "set", "eth1", "down")
    host.ip("link add virbr0 up type bridge", "address add 192.168.122.1/24 dev virbr0")
    host.ip("tuntap add vnet0 mode tap", "link set vnet0 up master virbr0", "address add fd00::11/64 dev wlan0")
    host.ip("tuntap add zt0 mode tap", "link set zt0 up", "address add 10.147.17.5/24 dev zt0")
    host.nat('ip saddr 172.17.0.0/16 oifname != "docker0" masquerade')
    assert (host.lan(can_ask=True), host.said) == (("192.168.1.11", "192.168.1.1"), [])


@pytest.mark.parametrize(("address", "router"), [("192.168.1.11", "192.168.1.1"), ("198.51.100.11", "198.51.100.1")])
def test_a_second_network_gets_a_question_or_a_warning(host, address, router):
    host.port("eth0", f"{address}/24", router)
    host.port("eth1", "10.1.0.1/24")
    host.nat("ip saddr 172.17.0.0/16 masquerade", "meta mark 0x40000 masquerade", 'oifname "wg0" masquerade')
    assert host.lan() == (address, router)
    assert "if it is 10.1.0.1/24 on eth1, repeat with --lan-address" in host.said[0]
    assert host.lan(can_ask=True) == ASKS
    assert host.lan("10.1.0.20", can_ask=True) == ("10.1.0.1", "10.1.0.20")


@pytest.mark.parametrize(
    ("address", "router", "rule"),
    [
        ("100.64.7.2/10", "100.64.0.1", ""),
        ("198.51.100.2/30", "198.51.100.1", ""),
        ("198.51.100.77/24", "198.51.100.1", MASQUERADE),
        ("198.51.100.77/24", "198.51.100.1", "ip saddr 192.168.0.0/16 snat to 198.51.100.77"),
    ],
)
def test_a_router_takes_its_lan(host, address, router, rule):
    host.port("wan0", address, router)
    host.port("eth1", "192.168.1.1/24", bridge="br-lan")
    host.nat(rule or "counter")
    assert host.lan(can_ask=True) == ("192.168.1.1",)


def test_a_pppoe_router_passes_over_its_modem_and_asks_among_its_lans(host):
    host.tunnel("wan0", "198.51.100.77/32")
    host.port("eth0", "192.168.100.2/24")
    host.port("eth1", "192.168.1.1/24")
    host.nat(MASQUERADE)
    assert host.lan() == ("192.168.1.1",)
    host.port("eth1.20", "192.168.20.1/24")
    assert host.lan() == ASKS
    assert [line.split()[1] for line in host.said[-1].splitlines()[1:]] == ["192.168.1.1", "192.168.20.1"]


@pytest.mark.parametrize("mode", ["tun", "tap"])
def test_a_vpn_with_the_default_route_is_not_the_lan(host, mode):
    host.port("eth0", "192.168.1.11/24", "192.168.1.1")
    host.tunnel("vpn0", "10.8.0.6/24", mode)
    assert host.lan(can_ask=True) == ("192.168.1.11", "192.168.1.1")


def test_a_script_keeps_a_private_uplink_on_a_host_with_a_hotspot(host):
    host.port("wan0", "192.168.0.2/24", "192.168.0.1")
    host.port("eth1", "192.168.1.1/24")
    host.nat(MASQUERADE)
    host.ip("neighbour add 192.168.0.1 lladdr 02:00:00:00:00:01 dev wan0")
    assert host.lan() == ("192.168.0.2", "192.168.0.1")
    assert "if it is 192.168.1.1/24 on eth1, repeat with --lan-address" in host.said[0]
    assert host.lan(can_ask=True) == ASKS


def test_a_flow_shows_a_router_whose_rules_do_not(host):
    host.port("wan0", "198.51.100.77/24", "198.51.100.1")
    host.port("eth1", "192.168.1.5/24")
    host.nat("udp dport 53 masquerade")
    assert host.lan() == ("198.51.100.77", "198.51.100.1")
    ip("-n", host.outside, "address", "add", "192.168.1.20/24", "dev", "eth1")
    ip("-n", host.outside, "route", "add", "default", "via", "192.168.1.5")
    with in_namespace(host.outside), socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.sendto(b"query", ("203.0.113.53", 53))
    assert host.lan() == ("192.168.1.5",)
