"""Gives an `EdgeWorld` a pool of several shards."""

from contextlib import asynccontextmanager

from fsm.records import EdgePool, Plan
from tests.support.agents.edge_pools import armed
from tests.support.agents.edge_world import command
from tests.support.agents.fakes import WEB

PREFIX, BOTH = WEB[0], {"gw-a", "gw-b"}
POOL = command("gw-a", 1, spread=3, notify=True)


def shard(index, owner, epoch, **fields):
    return f"web.{index}", EdgePool((), owner, epoch, shard=index, **fields)


def routes(world, prefix=PREFIX):
    """The gateway of each shard that has a route, such as "aba"."""
    found = sorted((route.table, route.device) for route in world.kernel.state.routes if route.prefix == prefix)
    return "".join("ab"[int(device[-1])] for _, device in found)


async def apply(world, *commands):
    world.deliver(*commands)
    await world.idle()


@asynccontextmanager
async def spread(world):
    async with armed(world, POOL) as agent:
        await apply(world, shard(1, "gw-b", 2, plan=(Plan("gw-a", 3, 2),)), shard(2, "gw-a", 4))
        assert (routes(world), world.senders(PREFIX)) == ("aba", BOTH)
        yield agent
