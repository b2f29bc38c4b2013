"""The gateways get a pool's lists only while an edge may return with older ones."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from fsm.records.gateway_filters import GatewayFilter
from orchestrator.manifests.list_files import parse_ranges
from orchestrator.manifests.loader import Intent
from tests.support.leader.model import KEYS, WEB, World, group, settled

EDGES = ("edge-1", "edge-2")
GROUP = group(edges=EDGES, decided_by="edges")
SPAM = parse_ranges("203.0.113.0/24")
OPEN = PortMapping("", "tcp", 80, 80, WEB.addresses[0].partition("/")[0])
BANNING = replace(OPEN, deny=("198.51.100.7/32",))
LISTING = replace(OPEN, deny_lists=(ListRef("spam", SPAM.digest, 1),))


def web(mapping):
    return replace(WEB, port_mappings=(mapping,))


async def site(mapping):
    world = World(edges=EDGES)
    for edge in world.edges.values():
        edge.maps_ports = True
    return await settled(GROUP, web(mapping), world=world)


async def offer(world, leader, mapping):
    leader.loop.intent.submit(Intent((web(mapping),), (GROUP,), address_lists={"spam": SPAM}))
    await world.round(leader, ticks=4)


async def lose(world, leader, edge="edge-2"):
    world.edges[edge].reachable = False
    await world.round(leader, ticks=12)
    world.expire("edge", edge)
    await world.round(leader, ticks=2)


def on_gateways(world):
    return sorted(key for key in world.keys_under("desired/node/") if "/filter/" in key or "/list/" in key)


def filters(world):
    return {world.read(key, GatewayFilter) for key in on_gateways(world) if "/filter/" in key}


async def test_neither_a_change_nor_the_loss_of_a_current_edge_sends_anything():
    world, leader = await site(BANNING)
    before = world.server.revision
    await offer(world, leader, LISTING)
    await lose(world, leader)
    assert not [
        x for _, changes in world.server.since(before) for x in changes if "/node/" in x.key and "/list/" in x.key
    ]
    assert on_gateways(world) == []


@pytest.mark.parametrize("before", [OPEN, BANNING])
async def test_the_gateways_stand_in_until_the_edge_has_the_new_lists(before):
    world, leader = await site(before)
    registration = world.read(KEYS.agent("edge", "edge-2"), AgentRecord)
    await lose(world, leader)
    await offer(world, leader, LISTING)
    assert (filters(world), len(on_gateways(world))) == ({GatewayFilter(("edge-2",), (LISTING,))}, 4)
    revisions = [world.server.items[key].mod_revision for key in on_gateways(world) if "gw-a" in key]
    assert revisions[0] > revisions[1], "the filter follows its list"

    world.put(KEYS.agent("edge", "edge-2"), registration)
    world.edges["edge-2"].reachable, world.edges["edge-2"].applies_commands = True, False
    await offer(world, leader, wider := replace(BANNING, deny=("198.51.100.8/32",)))
    assert (filters(world), len(on_gateways(world))) == ({GatewayFilter(("edge-2",), (wider,))}, 2)
    world.edges["edge-2"].applies_commands = True
    await world.round(leader, ticks=8)
    assert on_gateways(world) == []


async def test_an_edge_that_dies_before_it_confirms_a_change_is_behind():
    world, leader = await site(OPEN)
    world.edges["edge-2"].applies_commands = False
    await offer(world, leader, BANNING)
    assert on_gateways(world) == []
    await lose(world, leader)
    assert filters(world) == {GatewayFilter(("edge-2",), (BANNING,))}


async def test_a_new_leader_keeps_the_filter_and_ends_it_with_the_lists():
    world, leader = await site(OPEN)
    await lose(world, leader)
    await offer(world, leader, BANNING)
    stored = [world.server.items[key] for key in on_gateways(world)]
    heir = world.heir(GROUP, web(BANNING))
    await world.round(heir, ticks=8)
    assert stored and [world.server.items[key] for key in on_gateways(world)] == stored
    await offer(world, heir, OPEN)
    assert on_gateways(world) == []
