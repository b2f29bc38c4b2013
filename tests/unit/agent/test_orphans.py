"""Agents clean up what was deleted while they were disconnected."""

import asyncio
from pathlib import Path

import pytest

from fsm.records import TunnelConfig
from orchestrator.agent import runtime
from tests.support.agents.edge_world import EdgeWorld, command, serving
from tests.support.agents.fakes import KEYS, MAIL, WEB, change, make_tunnel_config
from tests.support.agents.node_world import NodeWorld, gateway, node_pool
from tests.support.waiting import eventually


def shorten_grace(monkeypatch, seconds):
    for agent in ("edge", "gateway"):
        monkeypatch.setattr(f"orchestrator.{agent}.orphans.ORPHAN_GRACE_S", seconds)


@pytest.mark.parametrize("restarted", [False, True])
async def test_edge_rejoining_its_group_removes_pools_deleted_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarted: bool
) -> None:
    shorten_grace(monkeypatch, 0.1)
    world = EdgeWorld(tmp_path)
    taken_in = make_tunnel_config("edge", "edge-1", MAIL)
    async with serving(world) as agent:
        world.deliver(("mail", command("gw-b", 2, MAIL)))
        await world.confirmed(command("gw-b", 2, MAIL), "mail")
        world.deliver(("web", None), ("mail", None), base=TunnelConfig())
        await agent.runtime.reconcile()
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"], "nothing is withdrawn from an edge that is let go"
        if not restarted:
            world.deliver(("mail", command("gw-a", 3, MAIL)), base=taken_in)
            await deleted(world)
    if restarted:
        async with world.running():
            world.deliver(("mail", command("gw-a", 3, MAIL)), base=taken_in)
            await deleted(world)


@pytest.mark.parametrize("back", [False, True])
async def test_edge_changing_groups_removes_pools_deleted_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back: bool
) -> None:
    """It goes to the other group in one edit, so there is no moment at which it belongs to none."""
    shorten_grace(monkeypatch, 0.1)
    world = EdgeWorld(tmp_path)
    other, mine = KEYS.desired("edge", "edge-1", "group", "other"), make_tunnel_config("edge", "edge-1", MAIL)
    async with serving(world) as agent:
        agent.runtime.on_desired((change(other, mine, 300),))
        world.deliver(("web", None), ("mail", command("gw-a", 3, MAIL)), base=TunnelConfig())
        if back:
            world.deliver(("mail", command("gw-a", 3, MAIL)), base=mine)
            agent.runtime.on_desired((change(other, TunnelConfig(), 302),))
        await deleted(world)


async def test_edge_keeps_a_groups_pool_whose_command_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store may have failed, or a record be unreadable. The group still lists the pool, so its route stays."""
    shorten_grace(monkeypatch, 0.0)
    world = EdgeWorld(tmp_path)
    async with serving(world) as agent:
        world.deliver(("mail", command("gw-b", 2, MAIL)))
        await world.confirmed(command("gw-b", 2, MAIL), "mail")
        world.deliver(("web", None), ("mail", None), base=TunnelConfig())
        await agent.runtime.reconcile()
        world.deliver(base=make_tunnel_config("edge", "edge-1", WEB))
        await agent.runtime.reconcile()
        await eventually(lambda: world.kernel.routes_to(MAIL[0]) == [], "the pool that the group has no more is gone")
        await agent.runtime.reconcile()
        await eventually(lambda: not agent.command_queue.pending, "nothing else to be carried out")
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]


async def deleted(world: EdgeWorld) -> None:
    """Check that only the pool that was delivered again remains."""

    def over() -> bool:
        world.agent.runtime.wake.set()
        return world.kernel.routes_to(WEB[0]) == [] and world.senders(WEB[0]) == set()

    await eventually(over, "the deleted pool is gone")
    await eventually(lambda: world.kernel.routes_to(MAIL[0]) == ["bgplb-g0"], "the other one is routed as commanded")
    await eventually(lambda: over() and "web" not in world.agent.state.fence.pools, "it is forgotten")


@pytest.mark.parametrize("taken_over", [True, False])
async def test_gateway_withdraws_pools_unknown_to_a_restored_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, taken_over: bool
) -> None:
    """The exception is a prefix that the group still has and that no delivered pool announces."""
    shorten_grace(monkeypatch, 0.1)
    monkeypatch.setattr(runtime, "TICK_S", 0.025)
    world = NodeWorld(tmp_path)
    async with gateway(world):
        world.link.ready.set()
        await asyncio.sleep(0.3)
        assert world.announced() == {"web"}, "the only one that has it"
        if taken_over:
            world.link.keys.add(KEYS.desired("node", "gw-a", "pool", "shop"))
            world.deliver(("shop", node_pool(False, 2)))
        else:
            world.deliver(base=make_tunnel_config("node", "gw-a", MAIL))
        await eventually(lambda: world.announced() == set(), "nothing is announced any more")
        await eventually(lambda: world.report() is None, "nor reported")
