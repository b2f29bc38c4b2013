"""A gateway runs a requested failure drill once, and within its time limit."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from fsm.keys import DesiredKey
from fsm.records import FailureDrill
from orchestrator.gateway.drill import Drill
from tests.support.agents.fakes import KEYS, change
from tests.support.agents.node_world import NodeWorld, gateway

PLACE = DesiredKey("node", "gw-a", "drill", "silence")


async def test_drill_silences_the_gateway_for_a_bounded_time_unless_it_comes_late(tmp_path: Path) -> None:
    world, spoken = NodeWorld(tmp_path), asyncio.Event()
    done: list[tuple[tuple[str, ...], int]] = []

    async def silence(devices: Sequence[str], for_ms: int) -> None:
        done.append((tuple(devices), for_ms))

    async def speak() -> None:
        spoken.set()

    async with gateway(world) as answers:
        duty = Drill(answers.runtime, lambda: ("bgplb-e0",), silence, speak)
        running = asyncio.create_task(duty.run())
        answers.runtime.store_session.is_late = lambda update: update.mod_revision < 300
        duty.on_update(PLACE, change(KEYS.path(PLACE), FailureDrill(100), 200))
        duty.on_update(PLACE, change(KEYS.path(PLACE), FailureDrill(200), 300))
        duty.on_update(PLACE, change(KEYS.path(PLACE), None, 301))  # as the leader does at once
        await asyncio.wait_for(spoken.wait(), 10)
        assert done == [(("bgplb-e0",), 200)]
        for nonsense in (0, -1, 10**9):
            with pytest.raises(ValueError, match="must be 1 to 30000"):
                duty.on_update(PLACE, change(KEYS.path(PLACE), FailureDrill(nonsense), 302))
        running.cancel()
