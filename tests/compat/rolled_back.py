"""Runs in the source tree of 0.4.0: its leader or its edge takes over what the current code left in a folder."""

import asyncio
import pickle
import sys
from pathlib import Path

from orchestrator.store.port import Put
from tests.agents.edge_world import EdgeWorld, command
from tests.agents.fakes import WEB as PREFIXES
from tests.agents.fakes import eventually
from tests.leader.model import MAIL, WEB, World, group

EDGES = "edge-1", "edge-2"


async def lead(folder):
    """Lead the site, then delete the pool. Save the store after each."""
    world = World(edges=EDGES)
    for item in pickle.loads((folder / "store").read_bytes()).items():
        world.server.commit([Put(*item)])
    leader = world.leader("old")
    for name, pools in (("led", [WEB, MAIL]), ("deleted", [MAIL])):
        leader.offer(group(edges=EDGES), *pools)
        await world.round(leader, ticks=8)
        (folder / name).write_bytes(pickle.dumps({key: item.value for key, item in world.server.items.items()}))


async def route(folder):
    """Serve the pool from the state file alone, and then as the leader commands."""
    world = EdgeWorld(folder)
    async with world.running() as agent:
        await eventually(lambda: world.senders(PREFIXES[0]), "a sender")
        await agent.runtime.reconcile()
        print(world.kernel.routes_to(PREFIXES[0]), world.senders(PREFIXES[0]))
        world.revision = 1000
        world.deliver(("web", command("gw-a", 1)), ("web.1", None), ("web.2", None))
        await world.confirmed(command("gw-a", 1))
        await agent.persisted.flush()
        print(world.kernel.routes_to(PREFIXES[0]), world.senders(PREFIXES[0]))


if __name__ == "__main__":
    asyncio.run(lead(Path(sys.argv[1])))
    asyncio.run(route(Path(sys.argv[1])))
