"""The script of `bgplb expose routes` on the kernel.

Packets are tested in tests/e2e/serve_lan_hosts/test_routed_hosts.py.
"""

import subprocess
from contextlib import closing
from dataclasses import replace

import pytest

from fsm.records import PoolSpec
from fsm.records.forwarding import Forward
from fsm.records.outbound import Outbound, SourceNat
from orchestrator.expose.host_program import file_name
from orchestrator.expose.host_routes import host_routes
from orchestrator.expose.host_script import script
from tests.support.daemons.box import need
from tests.support.kernel.routed_site import in_folder
from tests.support.pinned import pinned
from tests.support.sites.small_internet import NetworkNamespace
from tests.support.unpacked import Unpacked

pytestmark = pytest.mark.root

FAMILIES = {
    "ipv4": ("192.168.1.{}", "/24", "10.79.0.1", "198.51.100.10"),
    "ipv6": ("fd00::{}", "/64", "fd79::1", "2001:db8:51::10"),
}


class Host:
    """It has the addresses 20 and 21, and its router has 1. The pools' session addresses are 240 and 241."""

    def __init__(self, namespace, folder, family):
        pattern, length, pool, self.client = FAMILIES[family]
        self.namespace, self.folder, self.lan, self.option = namespace, folder, pattern.format, f"-{family[-1]}"
        if "lan0" not in self.ip("link"):
            self.ip("link set lo up", "link add lan0 up type veth peer name guests", "link set guests up")
        for number in (20, 21):
            self.ip(f"address add {self.lan(number)}{length} dev lan0 {'nodad' * (family == 'ipv6')}")
        self.ip(f"route add default via {self.lan(1)}")
        forwards = tuple(Forward(pool, each, 53, 53, self.lan(20), 53, masquerade=False) for each in ("tcp", "udp"))
        base = PoolSpec("dns", "", (pool,), "g")
        self.inbound = replace(base, forwards=forwards, session_addresses=(self.lan(240),))
        outbound = Outbound((SourceNat(self.lan(20), pool, on_lan=True),))
        self.outbound = replace(base, name="out", outbound=outbound, session_addresses=(self.lan(241),))

    def ip(self, *commands):
        return "".join(self.namespace.run("ip", self.option, *each.split()) for each in commands)

    def install(self, *pools, number=20, mtu=1280, first=""):
        text = in_folder(script(host_routes(self.lan(number), pools, mtu)), self.folder)
        command = ["nsenter", f"--target={self.namespace.pid}", "--net", "sh"]
        return subprocess.run(
            command, input=f"{first}\n{text}", text=True, capture_output=True, timeout=30, check=False
        )

    def command(self, verb):
        return f"sh {self.folder}/{file_name(self.lan(20))}.sh {verb}"

    def state(self):
        routes = [line for line in self.ip("route show table all").splitlines() if "table 77" in line]
        files = sorted(file.name for file in self.folder.iterdir())
        return sorted(self.ip("rule").splitlines()), sorted(routes), self.namespace.run("nft", "list ruleset"), files

    def route(self, destination, options=""):
        return self.namespace.run("sh", "-c", f"ip {self.option} route get {destination} {options} 2>&1 || true")

    def next_hop(self, options=""):
        return self.ip(f"route get {self.client} {options}").split(" via ")[1].split()[0]


@pytest.fixture(params=FAMILIES)
def host(request, tmp_path):
    need("nft")
    with closing(NetworkNamespace("host")) as namespace:
        yield Host(namespace, tmp_path, request.param)


def test_the_kernel_takes_every_rule_and_a_later_script_leaves_only_its_own(host):
    empty = host.state()
    assert host.install(host.inbound).returncode == 0
    inbound = host.state()
    assert host.install(host.outbound, host.inbound, mtu=1400).returncode == 0
    commands = [x for x in next(host.folder.glob("*.conf")).read_text().splitlines() if " add " in x]
    rules, routes, *_ = host.state()
    assert len(rules) - len(empty[0]) + len(routes) == len(commands)
    assert host.install(host.inbound).returncode == 0
    assert host.state() == inbound
    assert host.install().returncode == 0
    assert host.state() == empty


def test_only_the_listed_address_and_unbound_sockets_leave_by_the_session_address(host):
    host.install(host.inbound)
    assert [host.next_hop(f"ipproto udp sport {port}") for port in (53, 54)] == [host.lan(240), host.lan(1)]
    assert host.next_hop(f"from {host.lan(21)} ipproto udp sport 53") == host.lan(1)
    host.install(host.inbound, host.outbound)
    assert list(map(host.next_hop, ("", f"from {host.lan(20)}"))) == [host.lan(241)] * 2
    other_address = host.route(host.client, f"from {host.lan(21)}")
    assert ("No route to host" if ":" in host.client else f"via {host.lan(1)} ") in other_address


@pytest.fixture
def other(host):
    """The same host in the other IP version."""
    return Host(host.namespace, host.folder, "ipv4" if ":" in host.client else "ipv6")


def test_an_outbound_host_reaches_only_its_own_networks_in_the_other_ip_version_until_it_is_removed(host, other):
    on_link, private = ("2001:db8:1::7", "fd08::1") if ":" in other.client else ("203.0.113.7", "10.8.0.1")
    other.ip(f"route add {on_link} dev lan0")
    before = other.state()
    done = host.install(host.outbound)
    assert done.returncode == 0, done.stderr
    other.ip("route del default", f"route add default via {other.lan(2)} proto ra")
    assert "No route to host" in other.route(other.client)
    assert "dev lan0" in other.route(on_link) and f"via {other.lan(2)} " in other.route(private)
    other.ip("rule del pref 20084")
    assert other.next_hop() == other.lan(2)
    host.namespace.run("sh", "-c", host.command("restore"))
    assert "No route to host" in other.route(other.client)
    host.install()
    assert other.next_hop() == other.lan(2) and other.state() == before


def test_the_other_ip_version_goes_through_the_server_where_that_is_set_up(host, other):
    assert other.install(other.inbound).returncode == host.install(host.outbound).returncode == 0
    assert other.next_hop(f"from {other.lan(20)} ipproto tcp sport 53") == other.lan(240)
    assert other.install(other.outbound).returncode == host.install(host.outbound).returncode == 0
    assert (host.next_hop(), other.next_hop()) == (host.lan(241), other.lan(241))


def test_excluded_destinations_keep_the_home_line_in_the_other_ip_version(host, other):
    everything = "::/0" if ":" in other.client else "0.0.0.0/0"
    pool = replace(host.outbound, outbound=replace(host.outbound.outbound, excluded=(everything,)))
    assert host.install(pool).returncode == 0
    assert other.next_hop() == other.lan(1)


def test_the_script_fails_if_the_other_ip_version_still_reaches_the_internet(host, other):
    other.ip("rule add lookup main pref 100")
    done = host.install(host.outbound)
    assert done.returncode == 1 and "still reaches the internet" in done.stderr


def test_an_outbound_host_asks_a_public_resolver_through_the_server_and_the_router_directly(host):
    host.install(host.outbound)
    assert host.next_hop("ipproto udp dport 53") == host.lan(241)
    assert " via " not in host.route(host.lan(1), "ipproto udp dport 53")


def test_a_host_without_a_default_route_can_reply(host):
    host.ip("route del default")
    host.install(host.inbound)
    assert host.next_hop("ipproto udp sport 53") == host.lan(240)


def test_the_script_changes_nothing_on_another_host_or_another_lan(host):
    before = host.state()
    elsewhere = replace(host.outbound, session_addresses=(host.client,))
    assert "is not on this host's LAN" in host.install(elsewhere).stderr
    host.ip(f"address flush dev lan0 to {host.lan(20)}" if ":" in host.client else "address flush dev lan0")
    assert "This host does not have" in host.install(host.outbound).stderr
    assert host.state() == before


@pytest.fixture(scope="module")
def busybox(tmp_path_factory):
    return next(Unpacked(tmp_path_factory.mktemp("debian"), "busybox").root.glob("**/bin/busybox"))


@pytest.mark.slow
def test_the_script_fails_with_the_ip_of_busybox_and_changes_nothing(host, busybox):
    before = host.state()
    done = host.install(host.inbound, first=f'ip() {{ {busybox} ip "$@"; }}')
    assert done.returncode == 1 and "Install iproute2" in done.stderr
    assert host.state() == before


@pytest.mark.parametrize("kind", ["inbound", "outbound"])
def test_the_script_fails_if_other_rules_come_first(host, kind):
    host.ip("rule add lookup main pref 100")
    done = host.install(getattr(host, kind))
    assert done.returncode == 1 and "The routes have no effect" in done.stderr


def test_a_session_address_that_did_not_answer_earlier_fails_neither_the_script_nor_its_routes(host):
    silence = f"neigh replace {host.lan(241)} dev lan0 nud failed"
    host.ip(silence)
    done = host.install(host.outbound)
    assert done.returncode == 0, done.stderr
    host.ip(silence)
    host.namespace.run("sh", "-c", host.command("restore"))
    assert host.next_hop() == host.lan(241)


def test_a_saved_rule_set_with_the_scripts_table_loads_again(host):
    host.install(host.inbound)
    before = host.state()
    host.namespace.run("sh", "-ec", 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -')
    assert host.state() == before


def with_ports(pool, first, last, **changes):
    return replace(pool, forwards=(replace(pool.forwards[1], port=first, end_port=last, to_port=first, **changes),))


@pytest.mark.slow
def test_the_script_works_with_a_new_nft_and_the_awk_of_busybox(host, busybox):
    programs = f'PATH={pinned("nft13")}:$PATH; awk() {{ {busybox} awk "$@"; }}'
    pool = with_ports(host.inbound, 53000, 65535)
    done = host.install(replace(pool, forwards=(*pool.forwards, *host.inbound.forwards)), first=programs)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    assert reserved(host) == "53000-65535"


@pytest.mark.slow
def test_the_nft_of_debian_11_loads_the_same_rules_also_over_earlier_ones(host):
    assert host.install(host.inbound).returncode == 0
    expected = host.state()
    assert "chain published" in expected[2]
    host.install()
    for _ in range(2):
        done = host.install(host.inbound, first=f"PATH={pinned('nft11')}:$PATH; nft --version")
        assert done.returncode == 0 and "v0.9.8" in done.stdout and "warning" not in done.stderr, done
        assert host.state() == expected


def test_replies_are_still_marked_if_the_rules_for_containers_are_refused(host):
    done = host.install(host.inbound, first='nft() { ! grep -qs published "$2" && command nft "$@"; }')
    assert done.returncode == 0 and "containers can only reply" in done.stderr
    assert "meta mark set" in (rules := host.state()[2]) and "chain published" not in rules


def reserved(host):
    return host.namespace.run("cat", "/proc/sys/net/ipv4/ip_local_reserved_ports").strip()


@pytest.mark.slow
def test_a_udp_range_is_reserved_until_the_last_script_releases_it_and_foreign_ports_stay(host):
    host.namespace.run("sysctl", "-w", "net.ipv4.ip_local_reserved_ports=9000,54000")
    assert host.install(with_ports(host.inbound, 53000, 65535)).returncode == 0
    assert reserved(host) == "9000,53000-65535"
    host.install(with_ports(host.inbound, 52000, 53009, to=host.lan(21)), number=21)
    host.install()
    assert reserved(host) == "9000,52000-53009,54000"
    host.install(number=21)
    assert reserved(host) == "9000,54000" and not list(host.folder.iterdir())


@pytest.mark.slow
def test_a_range_that_would_leave_the_host_without_ports_is_not_reserved(host):
    done = host.install(with_ports(host.inbound, 10000, 60000))
    assert done.returncode == 0 and "will use exposed UDP ports" in done.stderr
    assert reserved(host) == ""


@pytest.mark.slow
def test_the_restore_command_brings_back_all_that_a_boot_loses(host):
    host.install(with_ports(host.inbound, 53000, 53009))
    restore = host.command("restore")
    before = host.state()
    host.ip("rule del pref 20072")
    host.namespace.run("sh", "-c", f"nft flush ruleset; echo > /proc/sys/net/ipv4/ip_local_reserved_ports; {restore}")
    assert (host.state(), reserved(host)) == (before, "53000-53009")
