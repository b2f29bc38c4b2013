"""A delayed move happens once the leader has observed its condition for the whole delay."""

import pytest

from orchestrator.status.history import format_history
from tests.unit.leader.placement import TWO, failing, port, site, web

__all__ = ["failing"]

DELAY_S, STALL_S = 30, 30
SITES = {
    "Preemption": ([web(1)], {"preempt": True, "preempt_delay_s": DELAY_S}),
    "Balance": ([web(2)], {}),
    "FollowBackend": ([port(1), port(2)], {}),
}


@pytest.mark.parametrize("kind", SITES)
async def test_a_stall_neither_shortens_nor_restarts_the_delay(kind, failing):
    pools, settings = SITES[kind]
    world, leader = await site(*pools, gateways=TWO, **settings)
    name = pools[0].name
    home = world.machine(name).owner

    async def owner_after(seconds):
        await world.round(leader, ticks=int(seconds / 0.75) + 1, step_s=0.75)
        leader.reconcile_all()
        await world.round(leader)
        return world.machine(name).owner

    if kind == "FollowBackend":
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
    machine = world.dump(1, pool=name)["machines"][0]
    assert machine["move_reason"] == machine["history"][0]["move_reason"] == kind
    assert format_history(machine["history"], wide=False)[1].split()[-3:] == ["MoveWanted", "reason", kind]


@pytest.mark.parametrize("action", ["move", "none"])
async def test_a_suspect_owner_is_timed_beyond_the_end_of_its_lease(action):
    world, leader = await site(web(1), suspect_action=action)
    home = world.machine().owner
    world.gateways[home].agent = False
    await world.round(leader, ticks=7, step_s=0.5)
    world.expire("node", home)
    world.clock.seconds += STALL_S
    await world.round(leader, ticks=3, step_s=0.5)
    assert world.machine().owner == home
    await world.round(leader, ticks=4, step_s=0.5)
    assert (world.machine().owner != home) == (action == "move")
