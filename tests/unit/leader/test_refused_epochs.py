"""An edge that has fenced a prefix at a higher epoch gets a command above it, in every pool state."""

from dataclasses import replace

import pytest

from fsm.fence import FenceState
from fsm.records import EdgePoolReport, PoolSpec
from tests.support.leader.model import KEYS, MAIL, WEB, Replica, World, group, other, pool, settled

NEW = pool("new", "192.0.2.128/26")


async def with_unconfirmed_pool() -> tuple[World, Replica]:
    """Two stable pools on the only gateway, and a third that cannot be confirmed because a foreign route blocks it."""
    world, leader = await settled(group(), WEB, MAIL)
    world.power_cut(other(world.machine().owner))
    world.edges["edge-1"].foreign_prefixes = set(NEW.addresses)
    leader.offer(group(), WEB, MAIL, NEW)
    await world.round(leader, ticks=8)
    assert world.state("new")[0] == "Withdrawn"
    return world, leader


async def assert_served(world: World, leader: Replica, spec: PoolSpec) -> None:
    await world.round(leader, ticks=40, step_s=0.5)
    assert world.state(spec.name) == ("ActiveHealthy", world.edges["edge-1"].routes[spec.name])
    assert world.edges["edge-1"].fence.pools[spec.name].command.prefixes == spec.addresses
    assert world.machine(spec.name).conditions[0].type != "AgentError"


async def test_unconfirmed_pool_can_take_the_prefix_of_a_deleted_pool() -> None:
    world, leader = await with_unconfirmed_pool()
    leader.offer(group(), WEB, NEW)
    await world.round(leader, ticks=8)
    assert not any("mail" in key for key in world.keys_under("machines"))
    moved = replace(NEW, addresses=MAIL.addresses)
    leader.offer(group(), WEB, moved)
    await assert_served(world, leader, moved)
    assert len(world.edges["edge-1"].refusals) == 1, "refused once, then outbid"


@pytest.mark.parametrize("held", [False, True])
async def test_stable_or_held_pool_gets_an_epoch_above_the_edges_fence(held: bool) -> None:
    """The edge received a prefix, and then the store was restored from a backup."""
    world, leader = await settled()
    leader.offer(group(), replace(WEB, hold=held))
    await world.round(leader, ticks=2)
    edge = world.edges["edge-1"]
    edge.fence = FenceState({}, dict.fromkeys(WEB.addresses, world.machine().epoch + 40))
    await world.round(leader, ticks=8)
    assert edge.fence.pools["web"].command.epoch == world.machine().epoch > 40
    assert world.state()[0] == ("Held" if held else "ActiveHealthy")


async def test_refusal_citing_a_never_issued_epoch_is_ignored() -> None:
    world, leader = await settled()
    before = world.machine()
    key = KEYS.observed("edge", "edge-1", "pool", "web")
    said = world.read(key, EdgePoolReport)
    world.edges["edge-1"].reachable = False  # the test writes its reports from now on
    for number, outbid in ((10**9, False), (before.epoch + 1, True)):
        world.put(key, replace(said, needs_above=number))
        await world.round(leader)
        assert (world.machine().epoch > before.epoch) is outbid
