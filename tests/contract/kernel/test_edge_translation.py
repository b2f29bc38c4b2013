"""An edge's allow-lists and source NAT, between two clients and a gateway that has the pool's addresses."""

from ipaddress import ip_network

import pytest

from dataplane.nft.forwarding import mapping_rules
from fsm.records.forwarding import MAX_ALLOWED
from tests.contract.kernel.translating_edge import TCP, UDP, passes, seen_as, site
from tests.support.kernel.namespaces import shell

__all__ = ["site"]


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
