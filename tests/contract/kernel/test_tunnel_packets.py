"""The tunnel filters' verdict on single packets, including those that no socket would send."""

from ipaddress import IPv6Address, ip_address
from types import SimpleNamespace

import pytest

from dataplane.nft.rules import EdgeRules, GatewayRules, MarkedTunnel, outline_of
from dataplane.nft.tunnel_filter import TunnelEnds, closed_filter, edge_filter, gateway_filter, target_filter
from fsm.targets import Target
from tests.contract.kernel.router import ACK, FIN, SYN, Router, packet, tcp, udp

pytestmark = pytest.mark.root
BGP, BFD = 1179, 784
"""BFD has a low port here, because an edge passes all datagrams to high ones."""
ADDRESSES = {
    "end": ("192.0.2.1", "2001:db8:77::1"),
    "peer": ("10.77.0.2", "fd77::2"),
    "other_peer": ("10.77.0.4", "fd77::4"),
    "responder": ("10.78.0.2", "fd78::2"),
    "own": ("192.168.1.1", "fd01::1"),
    "server": ("192.168.1.20", "fd01::20"),
    "printer": ("192.168.1.30", "fd01::30"),
    "pool": ("10.79.0.0", "fd79::"),
    "client": ("198.51.100.9", "2001:db8:b::9"),
}


@pytest.fixture(params=[4, 6])
def at(request):
    return SimpleNamespace(version=request.param, **{name: x[request.param == 6] for name, x in ADDRESSES.items()})


@pytest.fixture
def host(at):
    routes = {"t0": [at.peer], "t1": [at.other_peer], "p0": [at.responder], "lan": ["default"]}
    with Router(at.version, routes, [at.end, at.own]) as router:
        yield router


@pytest.fixture
def ends(at):
    return TunnelEnds(["t0", "t1"], [at.end], BGP, [BFD])


def check_gateway_end(host, at):
    for segment in (udp(BFD), host.icmp("echo-request"), tcp(40000, ACK, source_port=BGP)):
        assert host.send("t0", at.peer, at.end, segment)
        assert not host.send("t0", at.peer, at.own, segment)
    for segment in (udp(53), tcp(22), tcp(22, ACK), tcp(22, source_port=BGP)):
        assert not host.send("t0", at.peer, at.end, segment)


def test_a_gateway_admits_pools_translated_requests_replies_and_tunnel_traffic(host, at, ends):
    host.load(gateway_filter(ends, [at.pool], ["tcp dport 8080"]))
    for tunnel in ends.devices:
        assert host.send(tunnel, at.client, at.pool, tcp(22))
        assert not host.send(tunnel, at.client, at.server, tcp(22))
    assert host.counted("tunnel_in") == len(ends.devices)
    assert host.send("t0", at.client, at.server, tcp(8080))
    assert host.send("lan", at.server, at.peer, udp(53, source_port=5000))
    assert host.send("t0", at.peer, at.server, udp(5000, source_port=53))
    check_gateway_end(host, at)


def test_a_gateway_filters_invalid_and_untracked_packets_too(host, at, ends):
    host.load(gateway_filter(ends, [at.pool]))
    host.add_foreign_rule("filter hook prerouting priority raw", "udp dport 53 notrack")
    for segment in (tcp(22, SYN | FIN), tcp(22, SYN | ACK), udp(53)):
        assert host.send("t0", at.client, at.pool, segment)
        assert not host.send("t0", at.client, at.server, segment)
        assert not host.send("t0", at.client, at.own, segment)


def test_joined_prefixes_admit_no_neighbour_and_take_the_fewest_elements(host, at, ends):
    first = ip_address(at.pool)
    singles = [1, 2, 4, 8, 9, 12, 13, 14, 17]
    block = f"{first + 16}/{first.max_prefixlen - 2}"
    ruleset = gateway_filter(ends, [block, *(str(first + n) for n in singles), "203.0.113.1", "2001:db8:f::1"])
    host.load(ruleset)
    assert {n for n in range(22) if host.send("t0", at.client, str(first + n), udp(53))} == {*singles, *range(16, 20)}
    pair = f"{first + 8}/{first.max_prefixlen - 1}"
    assert f"{first + 1}-{first + 2}, {first + 4}, {pair}, {first + 12}-{first + 14}, {block}" in ruleset


def test_an_edge_passes_only_apparent_replies_to_its_private_networks(host, at, ends):
    host.load(edge_filter(ends, [at.peer], [at.pool], [at.printer]))
    for reply in (tcp(22, ACK), tcp(22, SYN | ACK), udp(1024), udp(40000), host.icmp("echo-reply")):
        assert host.send("t0", at.pool, at.server, reply)
    for request in (tcp(22), tcp(BGP), udp(1023), udp(BFD), host.icmp("echo-request")):
        assert not host.send("t0", at.pool, at.server, request)
        assert host.send("t0", at.pool, at.client, request)
        assert host.send("t0", at.pool, at.printer, request)
        assert host.send("lan", at.client, at.own, request)
    assert not host.send("t0", at.pool, at.server, udp(53), fragment=0)
    assert host.send("t0", at.pool, at.server, udp(53), fragment=1)
    assert host.send("t0", at.client, at.pool, tcp(22))
    assert not host.send("t0", at.pool, at.end, tcp(22))


def test_isolated_gateways_reach_each_other_only_at_public_addresses(host, at, ends):
    segments = tcp(443), tcp(443, ACK), udp(5000), host.icmp("echo-reply")
    pools = [at.pool, at.client, at.printer]
    host.load(edge_filter(ends, [at.peer, at.other_peer], pools, [at.printer], isolated=True))
    for segment in segments:
        assert not any(host.send("t0", at.client, inner, segment) for inner in (at.pool, at.other_peer))
        assert all(host.send("t0", at.pool, outer, segment) for outer in (at.client, at.printer))
        assert host.send("lan", at.server, at.pool, segment)
    assert host.send("t0", at.peer, at.end, udp(BFD))


def test_an_edge_forwards_nothing_to_a_closed_address(host, at):
    host.load(closed_filter([at.peer]))
    for segment in (tcp(443), tcp(443, ACK), udp(53)):
        assert not host.send("lan", at.client, at.peer, segment)
        assert host.send("lan", at.client, at.other_peer, segment)
    assert closed_filter([]) is None


def test_an_edge_keeps_a_gateways_own_packets_in_the_tunnels(host, at, ends):
    host.load(edge_filter(ends, [at.peer], [at.pool], [at.printer]))
    for segment in (tcp(BGP), udp(BFD), host.icmp("echo-request")):
        assert host.send("t0", at.peer, at.end, segment)
    for segment in (tcp(22), tcp(22, ACK), udp(40000), host.icmp("echo-reply")):
        assert not host.send("t0", at.peer, at.client, segment)
        assert host.send("t0", at.peer, at.printer, segment)
    assert host.send("t0", at.peer, at.client, host.icmp("unreachable"))
    assert host.send("t0", at.peer, at.other_peer, udp(40000))
    assert host.send("lan", at.peer, at.client, udp(40000)), "another network may use the same addresses"


def test_a_gateways_own_address_opens_no_connection_to_the_edges_public_address(host, at, ends):
    host.ip(f"route add local {at.client} dev lo")
    host.load(edge_filter(ends, [at.peer], [at.pool]))
    assert not host.send("t0", at.peer, at.client, tcp(22))
    assert host.send("t0", at.pool, at.client, tcp(22)) == "local"


def test_an_edge_tells_peers_from_the_pools_between_them(host, at, ends):
    first = ip_address(at.pool)
    peers, pools = [1, 5, 7, 11, 15, 20], [0, 6, 12, 21]
    other_version = str(ip_address(int(first + 3) % 2**32) if at.version == 6 else IPv6Address(int(first + 3)))
    named = [[str(first + n) for n in each] for each in (peers, pools)]
    host.load(edge_filter(ends, named[0], [*named[1], other_version]))
    blocked = {n for n in range(22) if not host.send("t0", str(first + n), at.client, udp(40000))}
    assert blocked == {*range(1, 6), *range(7, 12), *range(15, 21)}, "WireGuard admits no source in the gaps"


def test_requests_reach_only_the_ports_and_protocols_of_allowed_targets(host, at, ends):
    texts = f"[{at.server}]:80-82/tcp", f"[{at.server}]:53", f"[{at.printer}]/udp", at.pool, "gateway:443/tcp"
    host.load(target_filter(ends, "p0", [Target.parse(each) for each in texts]))
    ports = [0, 1, 53, 79, 80, 81, 82, 83, 443, 65535]

    def reached(device, target, protocol):
        return [each for each in ports if host.send(device, at.client, target, protocol(each))]

    for device in ("t0", "p0"):
        assert [reached(device, at.server, each) for each in (tcp, udp)] == [[53, 80, 81, 82], [53]]
        assert [reached(device, at.printer, each) for each in (tcp, udp)] == [[], ports[1:]]
        assert [reached(device, at.own, each) for each in (tcp, udp)] == [[443], []]
        assert host.send(device, at.client, at.pool, host.icmp("echo-request"))
    assert reached("lan", at.own, tcp) == ports
    for target in (at.server, at.own):
        assert host.send("p0", at.responder, target, host.icmp("echo-request"))
        assert not host.send("t0", at.peer, target, host.icmp("echo-request"))
    assert not host.send("p0", at.responder, at.client, host.icmp("echo-request"))


def test_replies_and_tunnel_traffic_need_no_allowed_target(host, at, ends):
    host.load(target_filter(ends, "p0", []))
    check_gateway_end(host, at)
    assert host.send("t0", at.peer, at.responder, tcp(80))
    request = udp(53, source_port=5000)
    reply = udp(5000, source_port=53)
    assert host.send("lan", at.server, at.peer, request)
    assert host.send("t0", at.peer, at.server, reply)
    for quoted, source, target in ((request, at.server, at.peer), (reply, at.peer, at.server)):
        assert host.send("t0", at.client, source, host.icmp("unreachable", packet(source, target, quoted)))
    assert not host.send("t0", at.peer, at.server, host.icmp("unreachable", packet(at.server, at.peer, udp(54))))
    assert host.send("lan", at.server, at.peer, tcp(999, source_port=22))
    assert not host.send("t0", at.peer, at.server, tcp(22, source_port=999)), "a SYN never counts as a reply"
    if at.version == 6:
        assert host.send("p0", at.responder, at.own, host.icmp("solicitation"))
        assert not host.send("t0", at.peer, at.own, host.icmp("solicitation"))


def with_mss(segment, mss):
    header = segment.header
    return segment._replace(header=header[:12] + bytes([6 << 4]) + header[13:] + bytes([2, 4]) + mss.to_bytes(2))


@pytest.mark.parametrize(
    "rules", [EdgeRules(("t0", "t1"), 1280), GatewayRules((MarkedTunnel("t0", 1), MarkedTunnel("t1", 2)), 3, 1280)]
)
def test_the_mss_is_clamped_in_both_directions_of_every_tunnel_and_nowhere_else(host, at, rules):
    host.load(rules.ruleset())
    mss = {4: 1240, 6: 1220}[at.version]
    host.add_foreign_rule("filter hook postrouting priority 400", f"tcp option maxseg size != {mss} drop")
    for device, peer in (("t0", at.peer), ("t1", at.other_peer)):
        ways = (device, peer, at.server), ("lan", at.server, peer)
        for there, back in (ways, reversed(ways)):
            assert host.send(*there, with_mss(tcp(80, SYN, 40000), 1460))
            assert host.send(*back, with_mss(tcp(40000, SYN | ACK, 80), 1460))
    assert not host.send("lan", at.server, at.responder, with_mss(tcp(80), 1460))


def test_the_base_chains_have_the_names_that_other_rule_sets_share_or_avoid(at, ends):
    def base_chains(ruleset):
        return [name for name, hook in outline_of(ruleset).hooks.items() if hook]

    assert base_chains(gateway_filter(ends, [at.pool])) == ["prerouting"]
    assert base_chains(edge_filter(ends, [at.peer], [at.pool])) == ["tunnel_filter", "forward"]
    assert base_chains(closed_filter([at.pool])) == ["closed"]
    assert base_chains(target_filter(ends, "p0", [])) == ["targets_forward", "targets_input"]
