"""An edge closes and opens parts of a pool as its command says."""

from dataclasses import replace

from dataplane.nft.rules import outline_of
from orchestrator.edge.closed import ClosedPrefixes
from tests.support.agents.edge_world import EdgeWorld, command, serving
from tests.support.waiting import eventually


async def test_only_valid_parts_of_the_pool_are_closed_and_each_change_starts_a_pass(tmp_path, monkeypatch):
    world, applied = EdgeWorld(tmp_path), []
    async with serving(world) as agent:
        agent.runtime.controllers += (ClosedPrefixes(agent),)
        ensure = agent.runtime.kernel.nft.ensure

        async def record(ruleset):
            applied[:] = outline_of(ruleset).rules.get("closed", [])
            return await ensure(ruleset)

        monkeypatch.setattr(agent.runtime.kernel.nft, "ensure", record)
        invalid = ("0.0.0.0/0", "198.51.100.1/32", "192.0.2.1/30", "::/0", "drop")
        for closed, expected in (((*invalid, "192.0.2.7/32"), ["ip daddr 192.0.2.7 counter drop"]), ((), [])):
            world.deliver(("web", sent := replace(command("gw-a", 5), closed=closed)))
            await world.confirmed(sent)
            await eventually(lambda expected=expected: applied == expected, f"{expected} are closed")
