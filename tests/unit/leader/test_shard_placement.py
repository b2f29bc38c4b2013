"""Where the leader puts the shards of an active-active pool, and when it moves them."""

from collections import Counter
from dataclasses import replace

import pytest

from fsm.pool import balance, move_causes
from fsm.records import StandbyAnswer
from fsm.records.desired import HANDOVER
from fsm.shards import pool_name
from tests.support.leader.model import KEYS, WEB, group
from tests.unit.leader.placement import THREE, TWO, failing, port, request, site, web, with_shop

__all__ = ["failing"]

DELAY_S = 3.0


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(balance, "REBALANCE_AFTER_S", DELAY_S)
    monkeypatch.setattr(move_causes, "REJOIN_AFTER_S", DELAY_S)


def shards(world, pool="web"):
    names = sorted(key.rpartition("/")[2] for key in world.keys_under("machines/pool/"))
    return [world.machine(name) for name in names if pool_name(name) == pool]


def owners(world, pool="web"):
    return [each.owner for each in shards(world, pool)]


def load(world, pool="web"):
    return sorted(Counter(owners(world, pool)).values())


async def wait(world, leader, seconds=3 * DELAY_S):
    await world.round(leader, ticks=int(seconds / 0.75) + 1, step_s=0.75)


async def assert_at_rest(world, leader):
    before = world.issued_epochs()
    await wait(world, leader)
    assert world.issued_epochs() == before


@pytest.mark.parametrize(("spread", "expected"), [(2, [1, 1]), (3, [1, 1, 1]), (16, [5, 5, 6])])
async def test_shards_start_even_and_only_their_gateways_announce(spread, expected):
    world, leader = await site(web(spread), preempt=True, preempt_delay_s=1)
    assert (load(world), {each.state for each in shards(world)}) == (expected, {"ActiveHealthy"})
    assert {each.name for each in world.gateways.values() if each.announcing} == set(owners(world))
    assert all(list(each.commands) == ["web"] for each in world.gateways.values())
    await assert_at_rest(world, leader)


async def test_plans_divide_a_dead_gateways_shards_without_a_leader():
    world, _ = await site(web(6))
    world.power_cut("gw-a")
    world.execute_plans()
    assert Counter(world.edges["edge-1"].routes.values()) == {"gw-b": 3, "gw-c": 3}


@pytest.mark.parametrize(
    ("gateways", "spread", "edges"), [(TWO, 2, ("edge-1",)), (THREE, 6, ("edge-1",)), (THREE, 6, ("edge-1", "edge-2"))]
)
async def test_only_the_shards_that_failed_over_return_and_only_after_a_delay(gateways, spread, edges):
    world, leader = await site(web(spread), gateways=gateways, edges=edges)
    before = owners(world)
    for _ in range(2):  # the delay starts again with each failure
        world.power_cut(before[0])
        await wait(world, leader, 1)
        world.power_on(before[0])
        await wait(world, leader, DELAY_S + 2)
        assert before[0] not in owners(world) and len(set(load(world))) == 1
    await wait(world, leader, DELAY_S)
    assert (owners(world), world.machine().last_move["event"]) == (before, "MoveWanted")


async def test_changing_the_spread_moves_no_remaining_shard_and_deletion_leaves_nothing():
    world, leader = await site(WEB)
    for spread in (3, 5, 2, 1, 3):
        before = [(each.owner, each.last_move) for each in shards(world)][:spread]
        leader.offer(group(*THREE), web(spread))
        await wait(world, leader, 1)
        assert [(each.owner, each.last_move) for each in shards(world)][: len(before)] == before
        assert (sum(load(world)), len(load(world))) == (spread, min(spread, 3))
    leader.offer(group(*THREE))
    await wait(world, leader, 3)
    assert world.leftovers() == []


async def test_a_held_pool_neither_fails_over_nor_gains_shards():
    world, leader = await site(web(2))
    before = owners(world)
    leader.offer(group(*THREE), web(3, hold=True))
    await wait(world, leader, 1)
    world.power_cut(before[1])
    await wait(world, leader, 2)
    assert owners(world) == [*before, None]
    leader.offer(group(*THREE), web(3))
    await wait(world, leader)
    assert set(owners(world)) == set(THREE) - {before[1]}


async def test_shards_use_only_gateways_with_endpoints_of_a_local_service():
    world, leader = await site(with_shop("gw-a", "gw-b", pool=web(3)))
    await assert_at_rest(world, leader)
    assert set(owners(world)) == {"gw-a", "gw-b"}
    for endpoints in (THREE, ("gw-c",)):
        leader.offer(group(*THREE), with_shop(*endpoints, pool=web(3)))
        await wait(world, leader)
        assert set(owners(world)) == set(endpoints)


@pytest.mark.parametrize("hold", [False, True])
async def test_a_stopping_gateway_hands_its_shard_over_or_learns_why_not(hold):
    world, leader = await site(web(3))
    leader.offer(group(*THREE), web(3, hold=hold))
    await wait(world, leader, 1)
    first, second, third = owners(world)
    world.gateways[second].leaving = True
    await wait(world, leader, 2)
    answer = world.read(KEYS.desired("node", second, "standby", HANDOVER), StandbyAnswer)
    assert ("it is held" in answer.missing, bool(world.gateways[second].announcing)) == (hold, hold)
    assert (owners(world)[::2], second in owners(world)) == ([first, third], hold)


# ---- backend affinity ------------------------------------------------------------------------------------------------


async def test_ports_of_a_backend_fail_over_and_return_together():
    world, leader = await site(port(1, spread=3), port(2, spread=3))
    for act in (world.power_cut, world.power_on):
        act("gw-a")
        for _ in range(10):
            await wait(world, leader, 1)
            assert owners(world, "p1") == owners(world, "p2")
    assert load(world, "p1") == [1, 1, 1]


async def test_ports_rejoin_shard_by_shard_after_separate_failures(failing):
    world, leader = await site(port(1, spread=2), port(2, spread=2), gateways=TWO)
    before = owners(world, "p2")
    for gateway in before[::-1] + before[1:]:
        failing.add(("p1", gateway))
        await wait(world, leader, 2.5)
        failing.clear()
    await wait(world, leader, 20)
    assert owners(world, "p1") == owners(world, "p2") == before
    await assert_at_rest(world, leader)


async def test_ports_whose_shards_are_crossed_rejoin():
    world, leader = await site(port(1, spread=2), port(2, spread=2), gateways=TWO)
    before = owners(world, "p2")
    for shard in ("p1.0", "p1.1"):
        await request(world, leader, "drain", shard, alone=True)
    assert owners(world, "p1") == before[::-1]
    for record in shards(world, "p1"):  # as if failures had put them there
        world.put(KEYS.machine("pool", record.name), replace(record, move_reason=""))
    await wait(world, leader)
    assert owners(world, "p1") == owners(world, "p2") == before
    await assert_at_rest(world, leader)


async def test_ports_follow_a_shard_that_an_operator_moved_and_stay():
    world, leader = await site(port(1, spread=2), port(2, spread=2), gateways=TWO)
    first = owners(world, "p1")[0]
    assert (await request(world, leader, "move", "p1.1", first)).accepted
    leader.offer(group(), *(port(number, spread=2) for number in (1, 2, 3)))
    await wait(world, leader, 1)
    await assert_at_rest(world, leader)
    assert [owners(world, name) for name in ("p1", "p2", "p3")] == [[first, first]] * 3


async def test_a_port_with_another_spread_is_not_drawn_along():
    world, leader = await site(port(1), port(2, spread=2), gateways=TWO)
    for act in (world.power_cut, world.power_on):
        act("gw-a")
        await wait(world, leader)
    assert (owners(world, "p1"), load(world, "p2")) == (["gw-b"], [1, 1])
    await assert_at_rest(world, leader)
