"""The tunnel filters with real packets: peer -- host -- lan, where a veth pair stands for the tunnel."""

import errno
import json
import socket
from contextlib import ExitStack, closing, suppress
from ipaddress import ip_address

import pytest

from dataplane.conntrack import query, wire
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.nft.forwarding import forward_rules, mapping_rules
from dataplane.nft.rules import joined
from dataplane.nft.table import Nft
from dataplane.nft.tunnel_filter import closed_filter, edge_filter, gateway_filter, target_filter
from dataplane.probe.service import attempt, by_node_port
from fsm.records import HealthCheck
from fsm.records.forwarding import Forward, PortMapping
from fsm.targets import Target
from orchestrator.agent.tunnel_ends import tunnel_ends
from tests.support.kernel.namespaces import inside, ip, need, socket_in

ADDRESSES = {
    4: ("10.77.0.1", "10.77.0.2", "192.168.1.1", "192.168.1.20", "203.0.113.7", "198.51.100.9"),
    6: ("fd77::1", "fd77::2", "fd01::1", "fd01::20", "2001:db8:a::7", "2001:db8:b::9"),
}


class Network:
    """`pool` is an address of the peer when the host plays an edge. `public` is a second address of the LAN host."""

    def __init__(self, make_namespace, version, stack):
        self.peer, self.host, self.lan = (make_namespace() for _ in range(3))
        self.peer_end, self.end, self.own, self.server, self.pool, self.public = ADDRESSES[version]
        self.family, self._stack = socket.AF_INET if version == 4 else socket.AF_INET6, stack
        self.ends = tunnel_ends(["t0", "t1"], [self.end])
        self._options = ("nodad",) if version == 6 else ()
        length = 24 if version == 4 else 64
        for device, other, near, far in (
            ("t0", self.peer, self.end, self.peer_end),
            ("l0", self.lan, self.own, self.server),
        ):
            ip("-n", self.host, "link", "add", device, "type", "veth", "peer", "eth0", "netns", other)
            for namespace, name, address in ((self.host, device, near), (other, "eth0", far)):
                inside(namespace, "sysctl", "-w", f"net.ipv6.conf.{name}.accept_dad=0")
                ip("-n", namespace, "address", "add", f"{address}/{length}", "dev", name, *self._options)
                ip("-n", namespace, "link", "set", name, "address", _mac(namespace == self.host), "up")
            ip("-n", other, "route", "add", "default", "via", near)
            ip("-n", other, "neighbour", "add", near, "lladdr", _mac(True), "dev", "eth0")  # WireGuard has no NDP
            ip("-n", self.host, "neighbour", "add", far, "lladdr", _mac(False), "dev", device)
        inside(self.host, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")

    def add(self, namespace, address, via):
        ip("-n", namespace, "address", "add", address, "dev", "eth0", *self._options)
        ip("-n", self.host, "route", "add", address, "via", via)

    async def apply(self, *rulesets):
        await Nft(self.host).ensure(joined(*rulesets))

    def socket(self, namespace, kind=socket.SOCK_STREAM, protocol=0):
        made = self._stack.enter_context(socket_in(namespace, self.family, kind, protocol))
        made.settimeout(0.15)
        return made

    def listen(self, namespace, *ports):
        for port in ports:
            server = self.socket(namespace)
            server.bind(("", port))
            server.listen()

    def connects(self, address, port, source="", namespace=None):
        client = self.socket(namespace or self.peer)
        client.bind((source, 0))
        return client.connect_ex((address, port)) == 0

    def delivers(self, address, port, source, size=1):
        server, client = self.socket(self.lan, socket.SOCK_DGRAM), self.socket(self.peer, socket.SOCK_DGRAM)
        server.bind((address, port))
        client.bind((source, 0))
        client.sendto(bytes(size), (address, port))
        with suppress(TimeoutError):
            return len(server.recv(size)) == size
        return False

    def pings(self, address):
        protocol, request = (socket.IPPROTO_ICMP, 8) if self.family == socket.AF_INET else (socket.IPPROTO_ICMPV6, 128)
        inside(self.peer, "sysctl", "-w", "net.ipv4.ping_group_range=0 0")
        client = self.socket(self.peer, socket.SOCK_DGRAM, protocol)
        client.sendto(bytes([request, *bytes(7)]), (address, 0))
        with suppress(TimeoutError):
            return bool(client.recv(64))
        return False

    def dropped(self, chain):
        listing = json.loads(inside(self.host, "nft", "-j", "list", "chain", "inet", "bgplb", chain).stdout)
        return listing["nftables"][-1]["rule"]["expr"][0]["counter"]["packets"]


def _mac(of_host):
    return f"02:00:00:00:00:0{1 if of_host else 2}"


@pytest.fixture(params=[4, 6])
def net(request, make_namespace):
    need("nft")
    with ExitStack() as stack:
        made = Network(make_namespace, request.param, stack)
        made.listen(made.lan, 22, 80)
        made.listen(made.host, 22, 80, 1179)
        made.listen(made.peer, 80)
        yield made


def forwards(net):
    ports = {1: (net.server, 80), 2: (net.server, 22), 3: (net.own, 80), 4: (net.own, 22)}
    return forward_rules([Forward(net.pool, "tcp", n, n, to, port) for n, (to, port) in ports.items()])


async def test_a_gateway_admits_only_pool_addresses_and_replies(net):
    closed = [(net.server, 22), (net.own, 22), (net.end, 22)]
    assert all(net.connects(*each) for each in closed)
    await net.apply(gateway_filter(net.ends, [net.pool]), forwards(net))
    assert not any(net.connects(*each) for each in closed)
    assert net.dropped("tunnel_in") >= len(closed)
    assert net.connects(net.pool, 1)
    assert net.connects(net.pool, 3)
    assert net.connects(net.peer_end, 80, namespace=net.lan)


async def test_a_closed_address_is_reached_only_by_the_edge_itself(net):
    def reached():
        return [net.connects(address, 80, namespace=net.lan) for address in (net.pool, net.own, net.peer_end)]

    net.add(net.peer, net.pool, net.peer_end)
    mapped = mapping_rules([PortMapping(net.own, "tcp", 80, 80, net.pool)], "t")
    await net.apply(mapped, closed_filter([net.pool]))
    assert reached() == [False, False, True]
    assert net.connects(net.pool, 80, namespace=net.host)
    await net.apply(mapped)
    assert all(reached())


async def test_allowed_targets_hold_against_forwards_and_a_pool_that_covers_the_lan(net):
    targets = [Target.parse(f"[{net.server}]:80/tcp"), Target.parse("gateway:80")]
    pools = gateway_filter(net.ends, [net.pool, net.server, net.own, net.end])
    await net.apply(pools, target_filter(net.ends, "bgplb-p0", targets), forwards(net))
    assert [net.connects(net.pool, port) for port in (1, 2, 3, 4)] == [True, False, True, False]
    assert not any(net.connects(address, 22) for address in (net.server, net.end))
    assert not net.delivers(net.server, 80, net.peer_end)
    assert net.connects(net.peer_end, 80, namespace=net.lan)
    assert net.connects(net.own, 22, namespace=net.lan)


async def test_a_conntrack_entry_does_not_let_a_tcp_connection_pass_as_replies(net):
    """Conntrack sync installs the entries of every peer that etcd names."""
    await net.apply(target_filter(net.ends, "bgplb-p0", [Target.parse("gateway:80")]))
    ends = [
        x for host, port in ((net.server, 22), (net.peer_end, 999)) for x in (ip_address(host).packed, port.to_bytes(2))
    ]
    entry = wire.Connection(wire.TCP, *ends, *ends[2:], *ends[:2], wire.CLOSED + 1, wire.SEEN_REPLY, 60)
    with closing(NetlinkSocket(NETLINK_NETFILTER, net.host)) as sock:
        sock.batch([wire.create_request(entry)], wire.with_sequence)
    assert len(list(query.entries(wire.SEEN_REPLY, wire.SEEN_REPLY, net.host))) == 1
    client = net.socket(net.peer)
    client.bind((net.peer_end, 999))
    assert client.connect_ex((net.server, 22)) != 0


async def test_health_checks_may_ping_allowed_targets_and_reach_nothing_else(net):
    ends = tunnel_ends(["t1"], [net.end])
    await net.apply(target_filter(ends, "t0", [Target.parse(f"[{net.server}]:80")]))
    assert net.pings(net.server)
    assert not net.pings(net.own)
    assert [net.connects(net.server, port) for port in (80, 22)] == [True, False]


@pytest.mark.parametrize("tunnels", [["t1"], []], ids=["a tunnel", "no tunnel"])
async def test_a_check_by_node_port_reaches_only_allowed_ports_of_the_gateway(net, tunnels):
    net.listen(net.host, 30080, 10250)
    await net.apply(target_filter(tunnel_ends(tunnels, []), "t0", [Target.parse("gateway:30080")]))
    checks = (by_node_port(HealthCheck(net.pool, 80, node_port=port), [net.own]) for port in (30080, 10250))
    assert [not await attempt(each, net.peer, 0.15) for each in checks] == [True, False]


async def test_an_edge_passes_replies_and_internet_traffic_without_conntrack(net):
    net.add(net.peer, net.pool, via=net.peer_end)
    net.add(net.lan, net.public, via=net.server)
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool]))
    assert not any(net.connects(address, 22, net.pool) for address in (net.server, net.own, net.end))
    assert not net.connects(net.public, 22, net.peer_end)
    assert not net.delivers(net.server, 53, net.pool)
    assert net.connects(net.public, 22, net.pool)
    assert net.connects(net.end, 1179, net.peer_end)
    assert net.connects(net.pool, 80, net.server, namespace=net.lan)
    assert net.delivers(net.server, 40000, net.pool, size=4000)
    assert inside(net.host, "sysctl", "-n", "net.netfilter.nf_conntrack_count").stdout.strip() in ("0", "")
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool, net.server]))
    assert net.connects(net.server, 22, net.pool)


async def test_an_edge_forwards_no_apparent_reply_from_a_gateways_tunnel_address(net):
    """A CNI plugin masquerades to that address while the gateway's table is missing."""
    net.add(net.peer, net.pool, via=net.peer_end)
    net.add(net.lan, net.public, via=net.server)
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool, net.public]))
    assert not net.delivers(net.public, 40000, net.peer_end), "as a pool without a route would"
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool]))
    assert not net.delivers(net.public, 40001, net.peer_end, size=4000)
    assert not net.delivers(net.server, 40002, net.peer_end)
    assert not net.connects(net.peer_end, 80, net.public, namespace=net.lan)
    assert net.delivers(net.public, 40003, net.pool)
    assert net.connects(net.peer_end, 80, namespace=net.host)
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool], [net.server]))
    assert net.connects(net.peer_end, 80, net.server, namespace=net.lan)


async def test_an_edge_forwards_the_icmp_errors_that_a_gateway_sends_as_a_router(net):
    net.add(net.lan, net.public, via=net.server)
    ip("-n", net.host, "route", "add", net.pool, "via", net.peer_end)
    ip("-n", net.peer, "route", "add", "prohibit", net.pool)
    inside(net.peer, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    await net.apply(edge_filter(net.ends, [net.peer_end], [net.pool]))
    client = net.socket(net.lan)
    client.settimeout(3)  # a new namespace has no ICMP credit for a moment
    client.bind((net.public, 0))
    assert client.connect_ex((net.pool, 80)) in (errno.EHOSTUNREACH, errno.EACCES)
