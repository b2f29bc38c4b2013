"""After a burst of changes an agent collects the next ones, but never delays a failover."""

import asyncio
from pathlib import Path

import pytest

from orchestrator.agent import bursts, store_session
from orchestrator.store.port import Change
from orchestrator.store.schema.keys import Keys
from tests.support.agents.edge_pools import POOLS, commands_for, serving_pools, wait_until_owned
from tests.support.agents.edge_world import EdgeWorld
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd

SOME = dict(list(POOLS.items())[: bursts.BURST_MIN_POOLS + 1])


def test_agent_batching_delay_scales_with_the_duration_of_a_large_update() -> None:
    assert bursts.batch_delay_s(bursts.BURST_MIN_POOLS, 0.25, pools=0) == 0
    assert [bursts.batch_delay_s(bursts.BURST_MIN_POOLS + 1, took_s, pools=0) for took_s in (0.25, 5.0)] == [1.0, 2.0]
    assert bursts.batch_delay_s(bursts.BURST_MIN_POOLS + 1, 5.0, pools=10_000) == pytest.approx(6.0)


async def test_large_resync_delivers_only_changed_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_session, "MAX_REDELIVERED", 2)
    clock, delivered = VirtualClock(), list[Change]()
    store = FakeEtcd(clock).client()
    gate = store_session.UpdateGate(store, Keys(), "/d/", clock, delivered.extend, lambda *_, **__: None, pace=None)
    for name in "abcd":
        await store.put(f"/d/{name}", b"1")
    await gate._resync()
    assert len(delivered) == 4
    await store.put("/d/b", b"2")
    await store.delete("/d/c")
    await gate._resync()
    assert [(change.key, change.value) for change in delivered[4:]] == [("/d/c", None), ("/d/b", b"2")]


async def test_failover_command_interrupts_the_edge_agents_batching_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bursts, "PAUSE_FACTOR", 10**9)
    monkeypatch.setattr(bursts, "MAX_PAUSE_S", 3600.0)
    world = EdgeWorld(tmp_path)
    async with serving_pools(world, SOME) as agent:
        world.deliver(*commands_for(SOME, "gw-a", 4))
        await asyncio.sleep(0.1)
        assert agent.command_queue.pending.keys() == SOME.keys()
        world.deliver(*commands_for(SOME, "gw-b", 5))
        await wait_until_owned(world, SOME, "gw-b", 5)
