"""An edge's allow-lists and source NAT, between two clients and a gateway that has the pool's addresses."""

import socket
from contextlib import ExitStack
from ipaddress import ip_network

import pytest

from dataplane.conntrack import query, wire
from dataplane.conntrack.edge_flows import FlowPolicy
from dataplane.host.namespace import in_namespace
from dataplane.nft.forwarding import mapping_rules
from dataplane.nft.table import Nft
from fsm.records.forwarding import MAX_ALLOWED, PortMapping
from fsm.records.outbound import SourceNat
from tests.contract.kernel.conftest import need, shell, socket_in

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SILENCE_S = 0.05
"""Over veth pairs a packet arrives within the call that sends it."""


def host(address):
    return str(ip_network(address))


class TranslatingEdge(ExitStack):
    def __init__(self, make_namespace, version):
        super().__init__()
        self.version, self.policy = version, FlowPolicy()
        self.internet, self.edge, self.gateway = make_namespace(), make_namespace(), make_namespace()
        uplink, tunnel, pool = (
            ("192.0.2.", "10.77.0.", "10.79.0.") if version == 4 else ("2001:db8::", "fd77::", "fd79::")
        )
        self.public, self.second, self.friend, self.stranger = (f"{uplink}{n}" for n in (1, 2, 10, 20))
        self.pool, self.other_pool, self.own = f"{pool}1", f"{pool}2", {self.public, self.second, f"{tunnel}1"}
        bits, pools = (24, f"{pool}0/24") if version == 4 else (64, f"{pool}/64")
        nodad = "nodad" if version == 6 else ""
        for namespace in (self.internet, self.edge, self.gateway):
            shell(namespace, "sysctl -q net.ipv6.conf.default.accept_dad=0")
        shell(
            self.edge,
            f"""sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
            ip link add eth0 up type veth peer name eth0 netns {self.internet}
            ip link add bgplb-g0 up type veth peer name eth0 netns {self.gateway}
            ip addr add {self.public}/{bits} dev eth0 {nodad}; ip addr add {self.second}/{bits} dev eth0 {nodad}
            ip addr add {tunnel}1/{bits} dev bgplb-g0 {nodad}; ip route add {pools} via {tunnel}2
            nft 'table inet other {{ chain c {{ type filter hook input priority 0; ct state invalid counter; }}; }}'""",
        )
        for namespace, addresses, via in (
            (self.internet, (f"{self.friend}/{bits}", f"{self.stranger}/{bits}"), self.public),
            (self.gateway, (f"{tunnel}2/{bits}", self.pool, self.other_pool), f"{tunnel}1"),
        ):
            added = "; ".join(f"ip addr add {each} dev eth0 {nodad}" for each in addresses)
            shell(namespace, f"ip link set eth0 up; {added}; ip route add default via {via}")
        self.listen(self.gateway, self.pool, 9)
        self.socket(self.internet, self.friend, timeout_s=5).connect((self.pool, 9))  # resolves the neighbours

    def mapping(self, kind, port, *sources, address="", to=""):
        protocol = "tcp" if kind == TCP else "udp"
        return PortMapping(address, protocol, port, port, to or self.pool, tuple(map(host, sources)))

    async def apply(self, *mappings, snat=None, restarted=False):
        """Install the rules as the agent does. `snat` is the first pool's public address."""
        source_nat = [] if snat is None else [SourceNat(host(self.pool), snat)]
        await Nft(self.edge).ensure(mapping_rules(mappings, "bgplb-", source_nat, self.own))
        before, self.policy = FlowPolicy() if restarted else self.policy, FlowPolicy(mappings, source_nat, self.own)
        with in_namespace(self.edge):
            self.policy.enforce(before)

    def socket(self, namespace, address, port=0, kind=TCP, timeout_s=SILENCE_S):
        sock = self.enter_context(socket_in(namespace, socket.AF_INET if self.version == 4 else socket.AF_INET6, kind))
        sock.settimeout(timeout_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((address, port))
        return sock

    def listen(self, namespace, address, port, kind=TCP):
        server = self.socket(namespace, address, port, kind)
        if kind == TCP:
            server.listen()
        return server

    def open(self, namespace, source, target, server, port=0):
        """Return (client's end, server's end) of a new flow, or None if nothing comes back, not even a refusal."""
        near = self.socket(namespace, source, port, server.type)
        try:
            near.connect((target, server.getsockname()[1]))
            if server.type == TCP:
                far = self.enter_context(server.accept()[0])
                far.settimeout(SILENCE_S)
                return near, far
            near.send(b"hello")
            peer = server.recvfrom(9)[1]
        except TimeoutError:
            assert not near.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            return None
        far = self.socket(self.namespace_of(server), *server.getsockname()[:2], UDP)
        far.connect(peer)
        assert passes(far, near)
        return near, far

    def namespace_of(self, server):
        address = server.getsockname()[0]
        return self.edge if address in self.own else self.gateway if "79" in address else self.internet

    def flows(self):
        return list(query.entries(wire.CONFIRMED, wire.CONFIRMED, self.edge))


def passes(sender, receiver):
    sender.send(b"x")
    try:
        return bool(receiver.recv(9))
    except TimeoutError:
        return False


def seen_as(flow):
    return flow[1].getpeername()[:2]


@pytest.fixture(params=[4, 6], ids=["ipv4", "ipv6"])
def site(request, make_namespace):
    need("ip", "nft")
    with TranslatingEdge(make_namespace, request.param) as made:
        yield made


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
async def test_only_listed_clients_and_the_edge_itself_reach_a_restricted_port(site, kind):
    server, wildcard = (site.listen(site.gateway, each, 443, kind) for each in (site.pool, site.other_pool))
    restricted = site.mapping(kind, 443, site.friend, address=site.public)
    await site.apply(restricted, site.mapping(kind, 443, to=site.other_pool))
    assert seen_as(site.open(site.internet, site.friend, site.public, server))[0] == site.friend
    assert site.open(site.edge, site.public, site.public, server)
    assert not site.open(site.internet, site.stranger, site.public, server)
    assert not site.open(site.internet, site.stranger, site.public, wildcard)
    assert not site.open(site.internet, site.stranger, site.pool, server), "the pool address is no way around"
    assert site.open(site.internet, site.stranger, site.second, wildcard)


async def test_open_mapping_of_one_address_precedes_a_restricted_one_of_all(site):
    server, other = (site.listen(site.gateway, each, 443) for each in (site.pool, site.other_pool))
    edge_itself = site.listen(site.edge, site.public, 443)
    await site.apply(
        site.mapping(TCP, 443, address=site.second, to=site.other_pool), site.mapping(TCP, 443, site.friend)
    )
    assert site.open(site.internet, site.stranger, site.second, other)
    assert not site.open(site.internet, site.stranger, site.public, server)
    assert not site.open(site.internet, site.stranger, site.public, edge_itself)


async def test_longest_allow_list_with_overlaps_takes_as_many_rules_as_a_short_one(site):
    form, wide = ("10.{}.{}.0/25", "10.1.0.0/16") if site.version == 4 else ("fd00:{}:{}::/64", "fd00:1::/32")
    many = [form.format(*divmod(n, 200)) for n in range(MAX_ALLOWED - 3)]
    mapping = site.mapping(TCP, 443, *many, wide, site.friend, ip_network(site.friend).supernet())
    server = site.listen(site.gateway, site.pool, 443)
    await site.apply(mapping)
    assert site.open(site.internet, site.friend, site.public, server)
    assert not site.open(site.internet, site.stranger, site.public, server)
    short = site.mapping(TCP, 443, site.friend)
    assert mapping_rules([mapping], "bgplb-").count('"rule"') == mapping_rules([short], "bgplb-").count('"rule"')


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
@pytest.mark.parametrize("outbound", [False, True], ids=["first list, restarted", "narrowed, with source NAT"])
async def test_narrowing_ends_the_refused_flows_in_both_directions_and_no_others(site, kind, outbound):
    server, other = (site.listen(site.gateway, site.pool, port, kind) for port in (443, 80))
    snat, wide = (site.public, (site.friend, site.stranger)) if outbound else (None, ())
    await site.apply(site.mapping(kind, 443, *wide), site.mapping(kind, 80), snat=snat)
    ended = [site.open(site.internet, site.stranger, target, server) for target in (site.public, site.pool)]
    kept = [
        site.open(site.internet, site.friend, site.public, server),
        site.open(site.internet, site.stranger, site.public, other),
        site.open(site.edge, site.public, site.public, server),
    ]
    count = len(site.flows())
    await site.apply(site.mapping(kind, 443, site.friend), site.mapping(kind, 80), snat=snat, restarted=not outbound)
    assert len(site.flows()) == count - len(ended)
    assert not any(passes(far, near) or passes(near, far) for near, far in ended)
    assert all(passes(far, near) and passes(near, far) for near, far in kept)


async def test_narrowing_ends_a_flow_that_the_service_began_from_its_restricted_port(site):
    peer = site.listen(site.internet, site.stranger, 5060, UDP)
    await site.apply(site.mapping(UDP, 5060, site.stranger), snat=site.public)
    near, far = flow = site.open(site.gateway, site.pool, site.stranger, peer, 5060)
    assert seen_as(flow) == (site.public, 5060)
    await site.apply(site.mapping(UDP, 5060, site.friend), snat=site.public)
    assert not passes(near, far) and not passes(far, near)


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
async def test_outbound_flow_keeps_its_port_unless_another_pool_exposes_it(site, kind):
    peer = site.listen(site.internet, site.friend, 25, kind)
    await site.apply(snat=site.second)
    assert seen_as(site.open(site.gateway, site.pool, site.friend, peer, 40000)) == (site.second, 40000)
    await site.apply(site.mapping(kind, 5060, to=site.other_pool), snat=site.second)
    for port in (700, 2000, 40001):
        assert seen_as(site.open(site.gateway, site.pool, site.friend, peer, port)) == (site.second, port)
    address, port = seen_as(site.open(site.gateway, site.pool, site.friend, peer, 5060))
    assert address == site.second and port > 5060
    assert seen_as(site.open(site.gateway, site.other_pool, site.friend, peer))[0] == site.other_pool


async def test_outbound_flows_follow_the_rule_when_it_is_added_changed_and_removed(site):
    peer = site.listen(site.internet, site.friend, 53, UDP)
    near, far = site.open(site.gateway, site.pool, site.friend, peer)
    far.close()
    for snat in (site.public, site.second, None, site.public):
        await site.apply(snat=snat)
        near.send(b"x")
        assert peer.recvfrom(9)[1][0] == (snat or site.pool)
    shell(site.edge, "nft delete table inet bgplb")
    during_flush, far = site.open(site.gateway, site.pool, site.friend, peer)
    far.close()
    await site.apply(snat=site.public)
    during_flush.send(b"x")
    assert peer.recvfrom(9)[1][0] == site.public


async def test_nothing_leaves_untranslated_if_it_is_invalid_or_there_is_no_public_address(site):
    near, far = site.open(site.gateway, site.pool, site.friend, site.listen(site.internet, site.friend, 25))
    shell(site.edge, "sysctl -q net.netfilter.nf_conntrack_tcp_loose=0")
    await site.apply(snat=site.public)
    assert not passes(near, far)
    await site.apply(snat="")
    assert not site.open(site.gateway, site.pool, site.friend, site.listen(site.internet, site.friend, 53, UDP))


@pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])
async def test_outbound_host_reaches_exposed_ports_and_the_edge_itself_at_the_public_address(site, kind):
    server, other = (
        site.listen(site.gateway, site.pool, 443, kind),
        site.listen(site.gateway, site.other_pool, 80, kind),
    )
    open_port = site.mapping(kind, 80, to=site.other_pool)
    await site.apply(site.mapping(kind, 443, site.public), open_port, snat=site.public)
    listed, unrestricted = (site.open(site.gateway, site.pool, site.public, each) for each in (server, other))
    assert seen_as(listed)[0] == seen_as(unrestricted)[0] == site.public
    to_edge = site.open(site.gateway, site.pool, site.public, site.listen(site.edge, site.public, 22, kind))
    await site.apply(site.mapping(kind, 443, site.friend, site.pool), open_port, snat=site.public)
    assert passes(*to_edge) and passes(*unrestricted) and not passes(*listed)
    assert not site.open(site.gateway, site.pool, site.public, server), "it counts as the public address"
