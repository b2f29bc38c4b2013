"""A pool returns to a gateway only after the leader has seen that ready for the whole delay."""

import pytest

from tests.leader.test_affinity import TWO, failing, port  # noqa: F401
from tests.leader.test_shard_placement import site, web

DELAY_S, STALL_S = 30, 30
SITES = {
    "preemption": ([web(1)], {"preempt": True, "preempt_delay_s": DELAY_S}),
    "shard return": ([web(2)], {}),
    "affinity": ([port(1), port(2)], {}),
}


@pytest.mark.parametrize("kind", SITES)
async def test_a_stall_neither_shortens_nor_restarts_the_delay(kind, failing):  # noqa: F811
    pools, settings = SITES[kind]
    world, leader = await site(*pools, gateways=TWO, **settings)
    name = pools[0].name
    home = world.machine(name).owner

    async def owner_after(seconds):
        await world.round(leader, ticks=int(seconds / 0.75) + 1, step_s=0.75)
        leader.loop.reconcile_all()
        await world.round(leader)
        return world.machine(name).owner

    if kind == "affinity":
        failing.add((name, home))
    else:
        world.submit("gateway-drain", home)
    assert await owner_after(3) != home
    failing.clear()
    world.submit("gateway-undrain", home)
    assert await owner_after(12) != home
    world.clock.seconds += STALL_S
    assert await owner_after(15) != home
    assert await owner_after(4.5) == home
