"""The verdict of an edge's allow-lists on single packets. Whole flows are in test_edge_translation.py."""

from dataclasses import replace
from ipaddress import ip_network

import pytest

from dataplane.nft.allow_lists import allow_list_rules, gateway_list_rules
from dataplane.nft.matches import family
from dataplane.nft.rules import ruleset_of
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.outbound import SourceNat
from tests.contract.kernel.listed_edge import ADDRESSES, at, edge
from tests.contract.kernel.router import ACK, FIN, SYN, Router, packet, tcp, udp

__all__ = ["at", "edge"]

pytestmark = pytest.mark.root


def restricted(at, protocol, client):
    return PortMapping("", protocol, 22, 23, at.pool, (str(ip_network(client)),))


def ruleset(*mappings, source_nat=()):
    return ruleset_of(*allow_list_rules(mappings, source_nat, "t"))


def test_each_restricted_port_admits_its_own_list_at_the_public_and_the_pool_address(edge, at):
    ssh = restricted(at, "tcp", at.friend)
    opened = replace(ssh, address=at.second, to=at.other_pool, sources=())
    assert allow_list_rules([opened], (), "t") == []
    edge.load(ruleset(opened, ssh, restricted(at, "udp", at.stranger)))
    for target in (at.public, at.pool):
        for protocol, listed, other in ((tcp, at.friend, at.stranger), (udp, at.stranger, at.friend)):
            assert edge.send("wan", listed, target, protocol(22))
            assert [port for port in range(21, 25) if edge.send("wan", other, target, protocol(port))] == [21, 24]
        assert not edge.send("wan", at.stranger, target, tcp(22, SYN | FIN)), "an invalid packet"
    assert edge.send("wan", at.stranger, at.second, tcp(22))
    assert edge.send("t0", at.peer, at.public, tcp(22))


def test_the_first_mapping_decides_at_a_public_address_and_all_of_them_at_the_pools_port(edge, at):
    edge.load(ruleset(replace(restricted(at, "udp", at.friend), address=at.second), restricted(at, "udp", at.stranger)))
    for client, public in ((at.friend, at.second), (at.stranger, at.public)):
        assert [x for x in (at.public, at.second, at.pool) if edge.send("wan", client, x, udp(22))] == [public]
        assert not edge.send("t0", at.pool, client, udp(5000, source_port=22))


def test_a_restricted_port_sends_to_a_stranger_only_within_a_connection_that_it_opened(edge, at):
    edge.load(ruleset(restricted(at, "tcp", at.friend), restricted(at, "udp", at.friend)))
    for segment in (tcp(5000, ACK, source_port=22), udp(5000, source_port=22)):
        assert edge.send("t0", at.pool, at.friend, segment)
        assert not edge.send("t0", at.pool, at.stranger, segment)
    assert edge.send("t0", at.pool, at.stranger, udp(5000, source_port=24))
    assert edge.send("t0", at.other_pool, at.stranger, udp(5000, source_port=22))
    assert edge.send("t0", at.pool, at.stranger, syn := tcp(80, source_port=22))
    assert edge.send("wan", at.stranger, at.pool, edge.icmp("unreachable", packet(at.pool, at.stranger, syn)))
    assert edge.send("wan", at.stranger, at.pool, tcp(22, source_port=80))


def test_a_table_that_lacks_a_deny_list_closes_only_the_ports_that_need_it(edge, at):
    denying = PortMapping("", "tcp", 22, 22, at.pool, deny_lists=(ListRef("bans", "0" * 24, 1),))
    emptied = PortMapping("", "tcp", 23, 23, at.pool, deny_lists=(ListRef("bans", "1" * 24, 0),))
    edge.load(ruleset(denying, emptied))
    assert [port for port in (22, 23) if edge.send("wan", at.stranger, at.public, tcp(port))] == [23]


def test_an_outbound_host_is_judged_by_its_public_address(edge, at):
    for public in (at.second, at.public, ""):
        rules = [SourceNat(str(ip_network(each)), public) for each in ADDRESSES["other_pool"]]
        edge.load(ruleset(restricted(at, "tcp", at.second), source_nat=rules))
        assert bool(edge.send("t0", at.other_pool, at.public, tcp(22))) == (public == at.second)
        assert not edge.send("wan", at.other_pool, at.public, tcp(22))


def test_an_outbound_host_gains_nothing_from_its_listed_private_address_or_another_hosts_public_one(edge, at):
    rules = [SourceNat(str(ip_network(at.peer)), at.second), SourceNat(str(ip_network(at.other_pool)), at.public)]
    listed = tuple(str(ip_network(each)) for each in (at.second, at.other_pool))
    edge.load(ruleset(replace(restricted(at, "tcp", at.second), sources=listed), source_nat=rules))
    assert [x for x in (at.peer, at.other_pool) if edge.send("t0", x, at.public, tcp(22))] == [at.peer]


def test_a_gateways_list_admits_its_clients_only_to_its_own_port_and_from_its_own_tunnels(at):
    friends, strangers = (restricted(at, "tcp", each) for each in (at.friend, at.stranger))
    filters = [([], [strangers]), (["t0"], [friends, replace(strangers, port=80, end_port=80)]), (["t1"], [strangers])]
    with Router(at.version, {"t0": ["default"], "t1": [], "lan": [at.pool]}, []) as gateway:
        gateway.load(ruleset_of(*gateway_list_rules(filters, (), ())))
        for tunnel, port, listed in (("t0", 22, at.friend), ("t0", 80, at.stranger), ("t1", 22, at.stranger)):
            assert [x for x in (at.friend, at.stranger) if gateway.send(tunnel, x, at.pool, tcp(port))] == [listed]


def test_a_connection_that_conntrack_expects_passes_as_part_of_its_flow(edge, at):
    edge.load(ruleset(restricted(at, "tcp", at.friend)))
    expectation = "ct expectation data { protocol tcp; dport 22; timeout 1m; size 1; }"
    chain = 'chain c { type filter hook prerouting priority 0; tcp dport 21 ct expectation set "data"; }'
    edge.run("nft", "-f", "-", text=f"table {family(at.version)} other {{ {expectation}; {chain}; }}")
    assert edge.send("t0", at.pool, at.stranger, tcp(21))
    assert edge.send("wan", at.stranger, at.pool, tcp(22))
    assert not edge.send("wan", at.stranger, at.pool, tcp(23))


def test_edges_and_gateways_check_their_lists_in_the_chain_allow_lists():
    mappings = [PortMapping("", "tcp", 22, 22, "10.79.0.1", ("192.0.2.0/24",))]
    for chains in (allow_list_rules(mappings, (), "t"), gateway_list_rules([(["t0"], mappings)], (), ())):
        assert [chain.name for chain in chains if chain.hook] == ["allow_lists"]
