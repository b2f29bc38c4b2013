"""Pools, plans and faults for the tests of an `EdgeWorld`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from fsm.records import EdgePool, GatewayObservation, Plan
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.state import EdgeState
from orchestrator.process.state_file import StateFileError
from tests.support.agents.edge_world import EdgeWorld, command
from tests.support.agents.fakes import MAIL, WEB, make_tunnel_config
from tests.support.waiting import eventually

MANY = 200
POOLS: dict[str, tuple[str, ...]] = {f"pool-{n:04d}": (f"198.18.{n // 256}.{n % 256}/32",) for n in range(MANY)}
PREFIX = WEB[0]
ARMED = command("gw-a", 3, plan=(Plan("gw-b", 4, 3),))
WELL = GatewayObservation("up", "passing", 0, True, "passing")
DEAD = GatewayObservation("down", "failing", 5)


def commands_for(
    pools: dict[str, tuple[str, ...]], owner: str, epoch: int, **fields: Any
) -> list[tuple[str, EdgePool]]:
    return [(name, command(owner, epoch, prefixes, **fields)) for name, prefixes in pools.items()]


@asynccontextmanager
async def serving_pools(
    world: EdgeWorld, pools: dict[str, tuple[str, ...]], **fields: Any
) -> AsyncIterator[EdgePoolController]:
    """An idle agent with all these pools on gw-a and both sessions up."""
    async with world.running() as agent:
        world.deliver(*commands_for(pools, "gw-a", 3, **fields), base=make_tunnel_config("edge", "edge-1", WEB, MAIL))
        await wait_until_owned(world, pools, "gw-a", 3)
        await eventually(lambda: set(agent.tunnels.links) == {"gw-a", "gw-b"}, "the tunnels")
        await agent.runtime.reconcile()
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        await eventually(lambda: agent.health.observation("gw-b").session == "up", "sessions up")
        yield agent


async def wait_until_owned(world: EdgeWorld, pools: dict[str, tuple[str, ...]], owner: str, epoch: int) -> None:
    def done() -> bool:
        reports = [world.report(pool) for pool in pools]
        return all(r is not None and r.installed and (r.owner, r.epoch) == (owner, epoch) for r in reports)

    await eventually(done, f"all on {owner}", within_s=30.0)


@asynccontextmanager
async def armed(world: EdgeWorld, command: EdgePool = ARMED, link: bool = True) -> AsyncIterator[EdgePoolController]:
    """An agent with a plan, whose sessions are both up."""
    async with world.running(link) as agent:
        world.deliver(("web", command), base=make_tunnel_config("edge", "edge-1", WEB, MAIL))
        await eventually(lambda: world.kernel.routes_to(PREFIX), "the route")
        await eventually(lambda: set(agent.tunnels.links) == {"gw-a", "gw-b"}, "the tunnels")
        await world.idle()
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        await eventually(
            lambda: {w.session for w in (agent.health.observation(g) for g in ("gw-a", "gw-b"))} == {"up"},
            "sessions up",
        )
        yield agent


def save_to_full_disk(state: EdgeState) -> None:
    raise StateFileError("edge.json: can't be written: No space left on device; is the disk full?")
