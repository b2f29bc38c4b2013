"""A deleted pool keeps its history for the retention time. All times are virtual."""

from dataclasses import replace

import pytest

from fsm.records import PoolSpec
from orchestrator.leader import deleted_pools
from orchestrator.status.history import summaries
from tests.support.leader.model import MAIL, WEB, Replica, World, group, other, settled

DAY_S = 24 * 3600


def deleted(world: World) -> list[tuple[str, str]]:
    """Pool and headline of each line that `bgplb history` shows for deleted pools."""
    dump = world.dump()
    return [(story["machine"], story["what"]) for story in summaries(dump.get("deleted", ()))]


async def apply(leader: Replica, *pools: PoolSpec, after_days: int = 0) -> None:
    leader.world.clock.seconds += after_days * DAY_S
    leader.offer(group(), *pools)
    await leader.world.round(leader, ticks=8)


async def test_pool_history_outlives_deletion_and_leader_change_for_30_days() -> None:
    world, leader = await settled()
    first = world.state()[1] or ""
    world.power_cut(first)
    await world.round(leader, ticks=8)
    await apply(leader)
    successor = world.leader("orchestrator-2")
    await apply(successor, after_days=29)
    assert deleted(world) == [("web", f"nobody -> {first}"), ("web", f"{first} -> {other(first)}"), ("web", "deleted")]
    await apply(successor, after_days=1)
    assert world.keys_under("history/") == world.keys_under("spec/DeletedPool/") == []


async def test_a_new_pool_of_the_same_name_has_its_own_history() -> None:
    world, leader = await settled()
    await apply(leader)
    old, entries = deleted(world), len(world.history())
    await apply(leader, WEB, after_days=10)
    for number in range(210):
        leader.offer(group(), replace(WEB, hold=number % 2 == 0))
        await world.round(leader)
    assert (deleted(world), len(world.history())) == (old, entries + 200)
    await apply(leader)
    await apply(leader, after_days=20)
    assert len(world.history()) == 200
    await apply(leader, after_days=10)
    assert world.keys_under("history/") == world.keys_under("spec/DeletedPool/") == []


async def test_history_expiry_spares_a_pool_recreated_by_an_older_version(monkeypatch: pytest.MonkeyPatch) -> None:
    world, leader = await settled()
    await apply(leader)
    monkeypatch.setattr(deleted_pools, "initial_seq", lambda *_: 0)
    await apply(leader, WEB)
    assert deleted(world) == [("web", "deleted")]
    await apply(leader, WEB, after_days=30)
    assert [entry.seq for entry in world.history()] == list(range(1, world.machine().seq + 1))


async def test_number_of_histories_kept_for_deleted_pools_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deleted_pools, "MAX_DELETED_POOLS", 1)
    world, leader = await settled(group(), WEB, MAIL)
    await apply(leader, MAIL)
    await apply(leader)
    assert {name for name, _ in deleted(world)} == {"mail"}
    assert world.history("web") == []
