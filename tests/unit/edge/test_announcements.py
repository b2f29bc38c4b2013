"""Changed announcements are reported in batches, and wait for more urgent work."""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import suppress

import pytest

from fsm.fence import AcceptedCommand
from fsm.records import EdgePool
from orchestrator.edge.bgp import BATCH_WINDOW_S, AnnouncementBatcher
from tests.support.agents.fakes import MAIL, WEB
from tests.support.etcd.clocks import VirtualClock


class Agent:
    """A stub agent with two pools, its reports and a busy flag."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.pools = {
            name: AcceptedCommand(EdgePool(found, "gw-a", 3), 7) for name, found in (("web", WEB), ("mail", MAIL))
        }
        self.busy = False
        self.reported: list[set[str]] = []
        self.batcher = AnnouncementBatcher(self.clock, lambda: self.pools, lambda: self.busy, self._report)

    def _report(self, names: Collection[str]) -> None:
        self.reported.append(set(names))


@pytest.fixture
async def agent() -> AsyncIterator[Agent]:
    made = Agent()
    task = asyncio.create_task(made.batcher.run())
    await made.clock.settle()
    yield made
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task


async def test_announcement_changes_close_in_time_are_reported_together(agent: Agent) -> None:
    agent.batcher.on_change(WEB[0])
    await agent.clock.advance(BATCH_WINDOW_S / 2)
    agent.batcher.on_change(MAIL[0])
    assert agent.reported == []
    await agent.clock.advance(BATCH_WINDOW_S)
    assert agent.reported == [{"web", "mail"}]
    await agent.clock.advance(10 * BATCH_WINDOW_S)
    assert len(agent.reported) == 1


async def test_announcement_reports_wait_while_the_edge_is_busy(agent: Agent) -> None:
    agent.busy = True
    agent.batcher.on_change(WEB[0])
    await agent.clock.advance(10 * BATCH_WINDOW_S)
    assert agent.reported == []
    agent.busy = False
    await agent.clock.advance(BATCH_WINDOW_S)
    assert agent.reported == [{"web"}]


async def test_announced_prefixes_map_to_pools_by_the_current_commands(agent: Agent) -> None:
    agent.batcher.on_change(WEB[0])
    await agent.clock.advance(BATCH_WINDOW_S)
    agent.pools = {"other": AcceptedCommand(EdgePool(WEB, "gw-a", 4), 8)}
    for prefix in (WEB[0], MAIL[0]):
        agent.batcher.on_change(prefix)
    await agent.clock.advance(BATCH_WINDOW_S)
    assert agent.reported == [{"web"}, {"other"}]
