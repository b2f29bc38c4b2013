"""A gateway with many pools: the work of a failover does not grow with the pools that it leaves alone."""

import asyncio
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from birdctl.render import announcements_text
from fsm.records import NodePool
from orchestrator.agent import bursts, runtime
from orchestrator.gateway import announcer
from orchestrator.gateway import state as node_state
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually

POOLS = {f"p{n}": node_pool(False, 1, (f"198.18.0.{n}/32",)) for n in range(node_state.MAX_DEDICATED_PROTOCOLS + 1)}


async def test_gateway_agent_reprocesses_only_the_pool_whose_owner_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(announcer, "READ_BACK_INTERVAL_S", 3600.0)
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        world.deliver(*POOLS.items())
        await eventually(lambda: all((r := world.report(name)) and r.answers for name in POOLS), "all reports")
        calls, state = Counter[str](), agent.state
        settings, tell = node_state.host_settings, agent.runtime.publish

        def compared(pool: NodePool | None) -> tuple[object, ...]:
            calls["compared"] += 1
            return settings(pool)

        def reported(value: object, *where: Any) -> None:
            calls["reported"] += bool(where)
            tell(value, *where)

        monkeypatch.setattr(node_state, "host_settings", compared)
        monkeypatch.setattr(agent.runtime, "publish", reported)
        world.deliver(("p7", replace(POOLS["p7"], announce=True, epoch=2)))
        await eventually(lambda: (r := world.report("p7")) is not None and r.announcing, "the announcement")
        assert calls == {"compared": 2, "reported": 1}
        assert agent.state is state
        asked = world.applier.announce_calls
        world.deliver(("p8", replace(POOLS["p8"], epoch=3)))
        await eventually(lambda: (r := world.report("p8")) is not None and r.epoch == 3, "the new epoch")
        assert world.applier.announce_calls == asked, "a standby's new epoch is nothing to BIRD"


async def test_gateway_pauses_between_reconciles_of_many_pools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    world = NodeWorld(tmp_path)
    async with gateway(world) as agent:
        world.deliver(*POOLS.items())
        await eventually(lambda: any(r.source == "198.18.0.0/26" for r in world.kernel.state.rules), "their rules")
        for name, value in {"COOLDOWN_MIN_RECORDS": 50, "COOLDOWN_PER_RECORD_S": 60.0, "PAUSE_FACTOR": 10**9}.items():
            monkeypatch.setattr(bursts, name, value)
        # The loop's clock counts whole milliseconds, so a fast pass can take no time and would earn no rest.
        monkeypatch.setattr(runtime, "cooldown_s", lambda records, _took_s: bursts.cooldown_s(records, 1.0))
        rest = AsyncMock(wraps=agent.runtime._cool_down)
        monkeypatch.setattr(agent.runtime, "_cool_down", rest)
        agent.runtime.wake.set()
        await eventually(lambda: rest.await_count, "the end of a pass")
        agent.runtime.wake.set()
        await asyncio.sleep(0.1)
        assert agent.runtime.wake.is_set()


def test_many_pools_share_two_bird_protocols_except_pools_with_an_srv6_locator() -> None:
    pools = {name: replace(pool, announce=name != "p3") for name, pool in POOLS.items()}
    pools["egress"] = NodePool(("203.0.113.1/32",), True, 1, "fd00:1::/64", serves=1)
    text = announcements_text(node_state.announcements(pools))
    assert [line.split()[2] for line in text.splitlines() if line.startswith("protocol")] == [
        "bgplb_pool_egress",
        "bgplb_poolseg_egress",
        "bgplb_seg3_egress",
        "bgplb_pool__shared",
        "bgplb_pool6__shared",
    ]
    assert "198.18.0.2/32" in text
    assert "198.18.0.3/32" not in text
