"""The leader's CPU time for a hold, a changed prefix and a power cut. Run with `python -m`."""

import asyncio
import statistics
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from fsm.records import PoolSpec
from orchestrator.process.process import tune_gc
from tests.support.leader.model import Replica, World, group, pool

MOST, MANY, FEW = 10_000, 1000, 20
CUT_SIZES = (1000, 10_000)
TIMES = 7
TURNS = 12


async def settled_pools(number: int) -> tuple[World, Replica, list[PoolSpec]]:
    """A converged world with the given number of pools."""
    world = World()
    leader = world.leader()
    specs = [pool(f"pool-{n:04d}", f"198.18.{n // 256}.{n % 256}/32") for n in range(number)]
    leader.offer(group(), *specs)
    for _ in range(6):
        world.run_agents()
        await run_passes(world, leader)
    assert {machine.state for machine in leader.cache.pools.values()} == {"ActiveHealthy"}
    return world, leader, specs


async def run_passes(world: World, leader: Replica) -> float:
    """Run reconcile passes until nothing changes, and return their CPU time in milliseconds."""
    began, before = time.process_time(), -1
    while before != world.server.revision or leader.loop._backlog:
        before = world.server.revision
        leader.sync()
        await leader.loop.run_pass()
    return (time.process_time() - began) * 1000


async def costs(number: int) -> dict[str, list[float]]:
    """The CPU time of several requests and prefix changes, for the given number of pools."""
    world, leader, specs = await settled_pools(number)

    async def cost_ms(change: Callable[[], object]) -> float:
        for _ in range(TURNS):  # finish pending work first
            await run_passes(world, leader)
        change()
        took_ms = await run_passes(world, leader)
        await world.round(leader)
        return took_ms

    def renumber(n: int) -> None:
        specs[n] = replace(specs[n], addresses=(f"203.0.113.{n}/32",))
        leader.offer(group(), *specs)
        leader.loop.wake()

    return {
        "a hold": [await cost_ms(partial(world.submit, "hold", specs[n].name)) for n in range(TIMES)],
        "a changed prefix": [await cost_ms(partial(renumber, n)) for n in range(TIMES, 2 * TIMES)],
    }


async def power_cut(number: int) -> str:
    """Describe the cost of recording the edge's failover of a gateway that has about half of so many pools."""
    world, leader, _ = await settled_pools(number)
    moving = sum(record.owner == "gw-a" for record in leader.cache.pools.values())
    world.edges["edge-1"].autonomous = True
    world.power_cut("gw-a")
    world.run_agents()
    before = world.server.revision
    took_ms = await run_passes(world, leader)
    assert {record.owner for record in leader.cache.pools.values()} == {"gw-b"}
    commits = world.server.revision - before
    return f"a power cut moves {moving}: {took_ms / moving:.2f} ms each, {commits} transactions"


async def main() -> None:
    """Print the costs with few pools and with many."""
    tune_gc()
    for number in (FEW, MANY, MOST):
        found = (await costs(number)).items()
        said = (f"{what} {statistics.median(times):.1f} ms, at worst {max(times):.1f}" for what, times in found)
        print(f"{number} pools: {', '.join(said)}")
    for number in CUT_SIZES:
        print(f"{number} pools: {await power_cut(number)}")


if __name__ == "__main__":
    asyncio.run(main())
