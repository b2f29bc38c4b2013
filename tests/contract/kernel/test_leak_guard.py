"""While an edge's table is missing, a pool's private address stays off the uplink, and no flow from then lingers."""

import socket
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_address, ip_network
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.conntrack.stale import delete_mistranslated
from dataplane.diff import diff
from dataplane.host.namespace import in_namespace
from dataplane.kernel import LinuxKernel
from dataplane.nft.forwarding import mapping_rules, marking_rules
from dataplane.nft.rules import joined
from fsm.fence import AcceptedCommand, FenceState
from fsm.records import EdgePool
from fsm.records.outbound import SourceNat
from orchestrator.edge.leak_guard import leak_guard
from orchestrator.edge.port_mappings import PortMappings
from orchestrator.edge.state import EdgeState
from tests.contract.kernel.router import Router, udp
from tests.contract.kernel.translating_edge import TCP, UDP, host, passes, seen_as, site
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.fakes import make_tunnel_config
from tests.support.kernel.namespaces import shell

__all__ = ["site"]
SINK = 10077


async def install(site):
    """Apply the rules that give the first pool the edge's second address, and sweep conntrack as the agent does."""
    source_nat = [SourceNat(host(site.pool), site.second)]
    guard = leak_guard([host(site.pool)], ["bgplb-g0"], SINK)
    nft = joined(mapping_rules([site.mapping(TCP, 443)], "bgplb-", source_nat, site.own), guard.nft)
    await apply(site, replace(guard, nft=nft))
    with in_namespace(site.edge):
        delete_mistranslated(source_nat)


async def apply(site, desired):
    kernel = LinuxKernel.of(site.edge)
    try:
        await kernel.apply(diff(await kernel.read([SINK]), desired))
        assert diff(await kernel.read([SINK]), desired) == ()
    finally:
        await kernel.close()


@pytest.mark.root
@pytest.mark.parametrize(("length", "last"), [(31, 5), (22, 1023)], ids=["hashed", "ranges"])
def test_exactly_the_guarded_prefixes_get_the_mark(length, last):
    first = ip_address("10.79.0.0")
    block = ip_network((first + 4, length), strict=False)
    ruleset = marking_rules([str(block), "10.79.9.1/32"])
    with Router(4, {"t0": ["10.79.0.0/16"], "eth0": ["default"]}, []) as router:
        router.load(ruleset)
        router.add_foreign_rule("filter hook forward priority 0", "meta mark 0 drop")
        for address in (first + 3, first + 4, first + last, first + last + 1, ip_address("10.79.9.1")):
            is_guarded = address in block or str(address) == "10.79.9.1"
            assert bool(router.send("t0", str(address), "198.51.100.9", udp(53))) == is_guarded
            assert bool(router.send("eth0", "198.51.100.9", str(address), udp(53))) == is_guarded


async def desired_by_agent(site, folder, mapping):
    tunnels = Mock(links={"gw-a": Mock(device="bgplb-g0")}, ipv6_disabled=False)
    command = AcceptedCommand(EdgePool((host(site.pool),), "gw-a", 1, port_mappings=(mapping,)), 1)
    state = EdgeState("key", make_tunnel_config("edge", "edge-1"), FenceState({"sip": command}))
    pools = Mock(runtime=AsyncMock(), tunnels=tunnels, state=state)
    pools.runtime.kernel.sysctls.read = lambda names: dict.fromkeys(names, "2")
    with in_namespace(site.edge):
        controller = PortMappings(EdgeWorld(folder).config, pools)
        await controller.prepare()
        await controller.close()
    return controller.desired_state().kernel


def source_of(server):
    with suppress(TimeoutError):
        return server.recvfrom(99)[1][0]
    return None


async def test_nothing_leaves_without_the_table_and_other_pools_are_not_affected(site):
    shell(site.edge, "sysctl -q net.ipv4.conf.all.rp_filter=2")
    await install(site)
    peer = site.listen(site.internet, site.friend, 53, UDP)
    inbound = site.open(site.internet, site.friend, site.public, site.listen(site.gateway, site.pool, 443))
    near, far = outbound = site.open(site.gateway, site.pool, site.friend, peer)
    assert seen_as(outbound)[0] == site.second
    shell(site.edge, "nft flush ruleset")
    assert not passes(near, far) and source_of(peer) is None
    assert site.open(site.gateway, site.other_pool, site.friend, peer)
    await install(site)
    assert passes(near, far) and passes(*inbound)


async def test_a_mapped_udp_port_sends_nothing_without_the_table_and_the_edge_still_reaches_it(site, tmp_path):
    shell(site.edge, f"sysctl -q net.ipv4.conf.all.rp_filter=2; ip route add default via {site.friend}")
    shell(site.edge, "ip link set bgplb-g0 alias bgplb:gw-a")
    desired = await desired_by_agent(site, tmp_path, site.mapping(UDP, 5060, site.friend, address=site.public))
    shell(site.edge, "ip link set bgplb-g0 alias ''")  # or `apply` would remove it
    await apply(site, desired)
    service = site.listen(site.gateway, site.pool, 5060, UDP)
    peers = [site.listen(site.internet, each, 53, UDP) for each in (site.friend, site.stranger)]

    def sources():
        for peer in peers:
            service.sendto(b"x", peer.getsockname())
        return list(map(source_of, peers))

    assert sources() == [site.public, None]
    shell(site.edge, "nft flush ruleset")
    assert sources() == [None, None]
    assert site.open(site.edge, site.public, site.pool, site.listen(site.gateway, site.pool, 80))
    await apply(site, desired)
    assert sources() == [site.public, None]
    assert site.open(site.internet, site.friend, site.public, service)


@pytest.mark.parametrize("foreign", ["counter", "masquerade"])
async def test_flows_that_began_without_the_table_are_translated_once_it_is_back(site, foreign):
    shell(site.edge, f"nft 'table inet nat {{ chain c {{ type nat hook postrouting priority 100; {foreign}; }}; }}'")
    await install(site)
    shell(site.edge, "nft delete table inet bgplb")
    family, other = socket.AF_INET if site.version == 4 else socket.AF_INET6, 253  # a protocol for experiments
    ends = []
    for namespace, address in ((site.gateway, site.pool), (site.internet, site.friend)):
        with in_namespace(namespace):
            ends.append(site.enter_context(socket.socket(family, socket.SOCK_RAW, other)))
        ends[-1].bind((address, 0))
        ends[-1].settimeout(0.05)
    flows = [ends, (site.socket(site.gateway, site.pool, kind=UDP), site.listen(site.internet, site.friend, 53, UDP))]
    for expected in (None, site.second):
        for client, server in flows:
            client.sendto(b"x", (site.friend, 0 if client is ends[0] else 53))
            assert source_of(server) == expected
        await install(site)
