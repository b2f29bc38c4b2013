"""Agents that nobody could tell for a while, and what was deleted meanwhile."""

import asyncio
from pathlib import Path

import pytest

from fsm.records import AgentBase
from orchestrator.agents import runtime
from tests.agents.edge_world import EdgeWorld, command, serving
from tests.agents.fakes import KEYS, MAIL, WEB, base, change, eventually
from tests.agents.node_world import NodeWorld, gateway, node_pool


def shorten_grace(monkeypatch, seconds):
    for agent in ("edge", "node"):
        monkeypatch.setattr(f"orchestrator.agents.{agent}.orphans.TOLD_WITHIN_S", seconds)


@pytest.mark.parametrize("restarted", [False, True])
async def test_what_was_deleted_while_an_edge_was_let_go_leaves_it_on_its_return(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarted: bool
) -> None:
    shorten_grace(monkeypatch, 0.1)
    world = EdgeWorld(tmp_path)
    taken_in = base("edge", "edge-1", MAIL)
    async with serving(world) as agent:
        world.tell(("mail", command("gw-b", 2, MAIL)))
        await world.confirmed(command("gw-b", 2, MAIL), "mail")
        world.tell(("web", None), ("mail", None), base=AgentBase())
        await agent.shell.look()
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"], "nothing is withdrawn from an edge that is let go"
        if not restarted:
            world.tell(("mail", command("gw-a", 3, MAIL)), base=taken_in)
            await deleted(world)
    if restarted:
        async with world.running():
            world.tell(("mail", command("gw-a", 3, MAIL)), base=taken_in)
            await deleted(world)


@pytest.mark.parametrize("back", [False, True])
async def test_what_was_deleted_while_another_group_had_the_edge_leaves_it_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, back: bool
) -> None:
    """It goes to the other group in one edit, so there is no moment at which it belongs to none."""
    shorten_grace(monkeypatch, 0.1)
    world = EdgeWorld(tmp_path)
    other, mine = KEYS.desired("edge", "edge-1", "group", "other"), base("edge", "edge-1", MAIL)
    async with serving(world) as agent:
        agent.shell.on_desired((change(other, mine, 300),))
        world.tell(("web", None), ("mail", command("gw-a", 3, MAIL)), base=AgentBase())
        if back:
            world.tell(("mail", command("gw-a", 3, MAIL)), base=mine)
            agent.shell.on_desired((change(other, AgentBase(), 302),))
        await deleted(world)


async def test_an_order_that_does_not_come_is_no_deletion(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The store may be gone before it, or a record unreadable: the group still has the pool, and the route stays."""
    shorten_grace(monkeypatch, 0.0)
    world = EdgeWorld(tmp_path)
    async with serving(world) as agent:
        world.tell(("mail", command("gw-b", 2, MAIL)))
        await world.confirmed(command("gw-b", 2, MAIL), "mail")
        world.tell(("web", None), ("mail", None), base=AgentBase())
        await agent.shell.look()
        world.tell(base=base("edge", "edge-1", WEB))
        await agent.shell.look()
        await eventually(lambda: world.kernel.routes_to(MAIL[0]) == [], "the pool that the group has no more is gone")
        await agent.shell.look()
        await eventually(lambda: not agent.orders.waiting, "nothing else to be carried out")
        assert world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]


async def deleted(world: EdgeWorld) -> None:
    """Only the pool that it was told of again is left."""

    def over() -> bool:
        world.agent.shell.wake.set()
        return world.kernel.routes_to(WEB[0]) == [] and world.senders(WEB[0]) == set()

    await eventually(over, "the deleted pool is gone")
    await eventually(lambda: world.kernel.routes_to(MAIL[0]) == ["bgplb-g0"], "the other one is where it was told")
    await eventually(lambda: over() and "web" not in world.agent.state.fence.pools, "it is forgotten")


@pytest.mark.parametrize("taken_over", [True, False])
async def test_a_gateway_lets_go_what_a_store_that_was_put_back_does_not_know(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, taken_over: bool
) -> None:
    """But for a prefix that the group still has, and that no pool which the gateway is told of announces."""
    shorten_grace(monkeypatch, 0.1)
    monkeypatch.setattr(runtime, "BEAT_S", 0.025)
    world = NodeWorld(tmp_path)
    async with gateway(world):
        world.link.ready.set()
        await asyncio.sleep(0.3)
        assert world.announced() == {"web"}, "the only one that has it"
        if taken_over:
            world.link.keys.add(KEYS.desired("node", "gw-a", "pool", "shop"))
            world.tell(("shop", node_pool(False, 2)))
        else:
            world.tell(base=base("node", "gw-a", MAIL))
        await eventually(lambda: world.announced() == set(), "nothing is announced any more")
        await eventually(lambda: world.report() is None, "nor reported")
