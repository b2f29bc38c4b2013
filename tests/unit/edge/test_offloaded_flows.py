"""When an edge takes flows out of an operator's flowtable.

`tests/contract/old_kernel/in_flowtable.py` has the kernel's part.
"""

import asyncio
import errno
from contextlib import asynccontextmanager

import pytest

from dataplane.nft import inventory
from dataplane.sync import liveness
from fsm.records import Plan
from fsm.records.finishing import FormerOwner
from orchestrator.daemons import edge_agent
from orchestrator.edge import offloaded
from tests.support.agents.edge_world import EdgeWorld, command, die, serving
from tests.support.agents.flow_table import flow, flow_table
from tests.support.waiting import eventually

OF_THE_POOL, FOREIGN = flow("198.51.100.7:4000", "192.0.2.1:80"), flow("198.51.100.7:4000", "203.0.113.77:80")


@pytest.fixture
def world(tmp_path, monkeypatch):
    world = EdgeWorld(tmp_path)
    world.released = []

    def end_offload(is_wanted):
        world.released.append(list(filter(is_wanted, (OF_THE_POOL, FOREIGN))))
        return 1

    monkeypatch.setattr(liveness, "is_tracking", lambda version: True)
    monkeypatch.setattr(liveness, "open_test", lambda: lambda each: True)
    monkeypatch.setattr(liveness, "end_offload", end_offload)
    monkeypatch.setattr(inventory, "has_flowtable", lambda: True)
    monkeypatch.setattr(offloaded, "SETTLE_S", 0.05)
    flow_table(monkeypatch, OF_THE_POOL)
    return world


@asynccontextmanager
async def watching(world):
    async with serving(world) as agent:
        _, controller = edge_agent._moved_flows(agent, "bgplb-", lambda: True)
        agent.runtime.controllers += (controller,)
        agent.moves.linger_s = lambda: 0.0
        task = asyncio.create_task(controller.run())
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        await agent.sessions.poll()
        world.deliver(("web", command("gw-a", 1, plan=(Plan("gw-b", 2, 1),))))
        await world.routes_via("gw-a")
        await world.idle()
        assert not world.released
        try:
            yield agent
            assert not task.done()
        finally:
            task.cancel()


def move(world):
    world.deliver(("web", command("gw-b", 2, planned=True, former=(FormerOwner("gw-a", 2, 600),))))


@pytest.mark.parametrize("change", [die, move])
async def test_the_flows_of_a_pool_that_has_moved_are_released_twice(world, change):
    async with watching(world):
        change(world)
        await eventually(lambda: len(world.released) >= 2, "both releases")
        await asyncio.sleep(3 * offloaded.SETTLE_S)
        assert world.released == [[OF_THE_POOL]] * 2


async def test_conntrack_is_not_read_without_a_flowtable(world, monkeypatch):
    asked = []
    monkeypatch.setattr(inventory, "has_flowtable", lambda: asked.append(True))
    async with watching(world):
        die(world)
        await eventually(lambda: asked, "the question")
        await asyncio.sleep(3 * offloaded.SETTLE_S)
        assert not world.released


async def test_a_refusal_is_tried_again(world, monkeypatch):
    def refuse(_):
        world.released.append(None)
        raise OSError(errno.EBUSY, "busy")

    monkeypatch.setattr(liveness, "end_offload", refuse)
    async with watching(world):
        die(world)
        await eventually(lambda: len(world.released) == 2, "the second attempt")
