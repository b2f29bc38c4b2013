"""The tenants' NAT and limits in a real kernel, with plain routing in place of SRv6 and VRFs."""

import socket
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address

import pytest

from dataplane.conntrack.wire import PrefixSet
from dataplane.nft.egress import ComputeEgressRules, GatewayEgressRules, SnatMapping
from dataplane.nft.limits import ConnectionLimits, Limit
from dataplane.nft.portless import PortlessFlows
from dataplane.nft.table import Nft
from dataplane.sync.translations import count_open, delete_translations
from fsm.records import EgressRoute, GatewayEgress
from fsm.records.egress import Collision
from orchestrator.egress.collisions import SourceNat, find_collisions
from tests.support.kernel.namespaces import inside, ip, need, socket_in
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.root]
FORMS = {4: ("10.{}.0.{}", 24), 6: ("fd00:{}::{}", 64)}


class Node(ExitStack):
    """tenant 1, tenant 2 -- node -- server. Tenant N has the zone N and the inner address 10.9.0.N or fd00:9::N."""

    def __init__(self, make_namespace, version):
        super().__init__()
        need("nft")
        (form, bits), self.family = FORMS[version], socket.AF_INET if version == 4 else socket.AF_INET6
        self.at, self.name = form.format, make_namespace()
        self.peers = {net: make_namespace() for net in (1, 2, 3)}
        for namespace in (self.name, *self.peers.values()):
            inside(namespace, "sysctl", "-w", "net.ipv6.conf.default.accept_dad=0").check_returncode()
        inside(self.name, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        for net, peer in self.peers.items():
            ip("link", "add", f"if{net}", "netns", self.name, "type", "veth", "peer", "name", f"if{net}", "netns", peer)
            for host, namespace in enumerate((self.name, peer), 1):
                ip("-n", namespace, "address", "add", f"{self.at(net, host)}/{bits}", "dev", f"if{net}")
                ip("-n", namespace, "link", "set", f"if{net}", "up")
            ip("-n", peer, "route", "add", "default", "via", self.at(net, 1))
        self.server = self.socket(3)
        self.server.bind((self.at(3, 2), 9000))
        # The node's rules would drop its own neighbour discovery on that interface.
        for namespace, other, host in ((self.name, self.peers[3], 2), (self.peers[3], self.name, 1)):
            link = inside(other, "cat", "/sys/class/net/if3/address").stdout.strip()
            ip("-n", namespace, "neigh", "replace", self.at(3, host), "lladdr", link, "dev", "if3", "nud", "permanent")
        for tenant in (1, 2):  # resolves the tenants' router
            self.send(self.socket(tenant))
            self.server.recv(8)

    async def translate(self, ports=None):
        inner = {zone: [self.at(9, zone)] for zone in (1, 2)}
        rules = ComputeEgressRules("if3", "2001:db8::/32", {"if1": 1, "if2": 2}, inner, ports=ports or {})
        await Nft(self.name).apply(rules.ruleset())

    def socket(self, peer, kind=socket.SOCK_DGRAM, protocol=0):
        made = self.enter_context(socket_in(self.peers[peer], self.family, kind, protocol))
        made.settimeout(10)
        return made

    def send(self, sock):
        sock.sendto(b"x", (self.at(3, 2), 9000))

    def open_flows(self, tenant, count):
        """Return the sources of the flows that arrive, of `count` new ones."""
        socks, sources = [self.socket(tenant) for _ in range(count)], []
        for sock in socks:
            self.send(sock)
        self.server.settimeout(0.5)
        with suppress(TimeoutError):
            while len(sources) < count:
                sources.append(self.server.recvfrom(8)[1][:2])
        return sources

    def host(self, net, number):
        return f"{self.at(net, number)}/{32 if self.family == socket.AF_INET else 128}"

    async def watch_portless(self):
        table = self.enter_context(closing(PortlessFlows(self.name)))
        await table.ensure(["if3"])
        return table

    def arrives(self, sock, protocol):
        """Send one packet from a raw socket, and return whether the server gets it."""
        server = self.socket(3, socket.SOCK_RAW, protocol)
        server.settimeout(0.5)
        sock.sendto(bytes(2) + b"\x08\0" + bytes(20), (self.at(3, 2), 0))  # also a header of GRE
        with suppress(TimeoutError):
            return bool(server.recv(100))
        return False

    def zones(self):
        listing = inside(self.name, "conntrack", "-L", "-f", "ipv4" if self.family == socket.AF_INET else "ipv6").stdout
        return sorted(word[10:] for word in listing.split() if word.startswith("zone-orig="))


@pytest.fixture(params=[4, 6])
def node(make_namespace, request):
    with Node(make_namespace, request.param) as made:
        yield made


async def test_a_tenants_entries_of_every_protocol_are_deleted_and_no_others(node):
    await node.translate()
    ping = (
        (socket.IPPROTO_ICMP, b"\x08\0\xf7\xff\0\0\0\0") if node.family == socket.AF_INET else (58, b"\x80" + bytes(7))
    )
    for tenant in (1, 2):
        for protocol, data in (ping, (253, b"experimental")):
            node.socket(tenant, socket.SOCK_RAW, protocol).sendto(data, (node.at(3, 2), 0))
        assert len(node.open_flows(tenant, 2)) == 2
    assert node.zones() == ["1"] * 4 + ["2"] * 4
    seen = []

    def of_first(entry):
        seen.append(entry)
        return entry.zone == 1

    assert delete_translations(PrefixSet([node.at(9, 1), node.at(9, 2)]), of_first, node.name) == 4
    assert node.zones() == ["2"] * 4
    expected = (node.at(1, 2), node.at(3, 2), node.at(3, 2), node.at(9, 1))
    assert (*(ip_address(each).packed for each in expected), 1) in seen


async def test_a_tenants_count_survives_changes_to_others_and_damage_to_the_table(node):
    async def count():
        return count_open(PrefixSet([node.at(9, 1), node.at(9, 2)]), node.name)

    def ensure(*limits):
        return ConnectionLimits("if3", node.name).ensure(limits, count)

    await node.translate()
    first, second = Limit(1, "0a", 5), Limit(2, "0b", 7)
    await ensure(first)
    assert len(node.open_flows(1, 8)) == 5
    assert await ensure(first, second) == {first: 3, second: 0}
    assert (len(node.open_flows(1, 1)), len(node.open_flows(2, 8))) == (0, 7)
    inside(node.name, "nft", "flush chain inet bgplb_limits tenants").check_returncode()
    await ensure(first, raised := second._replace(connections=9))
    assert (len(node.open_flows(1, 2)), len(node.open_flows(2, 8))) == (0, 2)
    delete_translations(PrefixSet([node.at(9, 1)]), lambda _: True, node.name)
    assert await ensure(first, raised) == await ensure(first, raised) == {first: 2, raised: 6}
    assert (len(node.open_flows(1, 8)), len(node.open_flows(2, 1))) == (5, 0)
    await ensure()
    assert "bgplb_limits" not in inside(node.name, "nft", "list tables").stdout


async def test_tcp_keeps_to_the_tenants_share_of_the_ports_and_closed_connections_do_not_count(node):
    await node.translate({1: 3})
    listener, clients = node.socket(3, socket.SOCK_STREAM), [node.socket(1, socket.SOCK_STREAM) for _ in range(3)]
    listener.bind((node.at(3, 2), 9000))
    listener.listen()
    for client in clients:
        client.connect(listener.getsockname())
    accepted = [node.enter_context(listener.accept()[0]) for _ in clients]
    assert {each.getpeername()[1] for each in accepted} == {65533, 65534, 65535}
    for sock in (*clients[1:], *accepted[1:]):
        sock.close()
    await eventually(lambda: count_open(PrefixSet([node.at(9, 1)]), node.name) == {1: 1}, "one open connection", 5)


async def test_a_packet_that_nat_skips_cannot_use_another_tenants_inner_address(node):
    await node.translate()
    ip("-n", node.peers[1], "address", "add", node.at(9, 2), "dev", "if1")
    inside(node.name, "sysctl", "-w", "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.if1.rp_filter=0")
    listener, forger = (node.socket(peer, socket.SOCK_RAW, socket.IPPROTO_TCP) for peer in (3, 1))
    forger.bind((node.at(9, 2), 0))
    forger.sendto(b"\x10\0\x23\x28" + bytes(8) + b"\x50\x03" + bytes(6), (node.at(3, 2), 0))  # SYN and FIN
    listener.settimeout(0.5)
    with pytest.raises(TimeoutError):
        listener.recv(100)


PORTLESS = pytest.mark.parametrize("protocol", [socket.IPPROTO_ESP, socket.IPPROTO_GRE])


@PORTLESS
async def test_a_gateway_names_the_tenant_that_loses_a_protocol_without_ports_while_it_does(node, protocol):
    public, block = node.host(9, 1), "10.0.0.0/14" if node.family == socket.AF_INET else "fd00::/30"
    rules = GatewayEgressRules("fabric", ("if3",), "2001:db8::/32", (SnatMapping(block, node.at(9, 1)),))
    inside(node.name, "conntrack", "-F").check_returncode()
    await Nft(node.name).apply(rules.ruleset())
    table, tenants = await node.watch_portless(), dict.fromkeys((node.host(1, 2), node.host(2, 2)), "2001:db8::1")
    nat = SourceNat({}, [GatewayEgress("2001:db8::/48", (public,), (block,), tenants)], ("if3",))
    first, second = (node.socket(tenant, socket.SOCK_RAW, protocol) for tenant in (1, 2))

    def collisions():
        return find_collisions(table.attempts(), nat, node.name)

    assert [source for source, _ in node.open_flows(1, 1) + node.open_flows(2, 1)] == [node.at(9, 1)] * 2
    assert table.attempts() == []
    assert node.arrives(first, protocol) and node.arrives(node.socket(2, socket.SOCK_RAW, 253), 253)
    assert (len(table.attempts()), collisions()) == (2, [])
    assert not node.arrives(second, protocol)
    assert collisions() == [Collision(node.at(2, 2), node.at(3, 2), protocol)]
    inside(node.name, "conntrack", "-D", "-s", node.at(1, 2)).check_returncode()
    inside(node.name, "nft", "flush set inet bgplb_portless first_ip; flush set inet bgplb_portless first_ip6")
    assert node.arrives(second, protocol) and collisions() == []


@PORTLESS
async def test_a_compute_node_names_the_tenant_whose_own_machines_collide(node, protocol):
    await node.translate()
    table = await node.watch_portless()
    routes = {zone: EgressRoute("vpc", "lan", "2001:db8::/48", (node.host(9, zone),)) for zone in (1, 2)}
    nat = SourceNat(routes, (), ())
    ip("-n", node.peers[2], "address", "add", node.host(2, 3), "dev", "if2")
    senders = [node.socket(tenant, socket.SOCK_RAW, protocol) for tenant in (1, 2, 2)]
    for sock, address in zip(senders, (node.at(1, 2), node.at(2, 2), node.at(2, 3)), strict=True):
        sock.bind((address, 0))
    assert [node.arrives(sock, protocol) for sock in senders[:2]] == [True, True]
    assert find_collisions(table.attempts(), nat, node.name) == []
    assert not node.arrives(senders[2], protocol)
    assert find_collisions(table.attempts(), nat, node.name) == [Collision(node.at(9, 2), node.at(3, 2), protocol)]


async def test_only_a_flows_first_packet_meets_the_table_of_protocols_without_ports(node):
    await node.translate()
    await node.watch_portless()
    inside(node.name, "nft", "insert rule inet bgplb_portless first meta l4proto { 17, 50 } counter").check_returncode()
    udp, esp = node.socket(1), node.socket(1, socket.SOCK_RAW, socket.IPPROTO_ESP)
    for _ in range(20):
        node.send(udp)
        assert node.server.recv(8) and node.arrives(esp, socket.IPPROTO_ESP)
    assert "counter packets 2 " in inside(node.name, "nft", "list chain inet bgplb_portless first").stdout
