"""An edge moves each shard of an active-active pool without disturbing the others."""

import errno
from dataclasses import replace

import pytest

from dataplane.errors import KernelRefused
from fsm.records import Plan
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.owner_notices import OwnerNotices
from orchestrator.edge.spread import ClientSpreader
from tests.support.agents.edge_pools import armed
from tests.support.agents.edge_world import command, die, serving
from tests.support.agents.fakes import MAIL
from tests.support.waiting import eventually
from tests.unit.edge.edge_shards import BOTH, POOL, PREFIX, apply, routes, shard, spread


def record_senders(world):
    """Return a list that gets the prefix's senders after every change to WireGuard."""
    seen, update = [], world.wireguard.update

    async def recorded(*arguments):
        await update(*arguments)
        seen.append(world.senders(PREFIX))

    world.wireguard.update = recorded
    return seen


async def test_a_gateway_may_send_until_its_last_shard_has_left(world):
    async with spread(world):
        seen = record_senders(world)
        await apply(world, shard(2, "gw-b", 5))
        assert (routes(world), seen, world.report("web.2").installed) == ("abb", [BOTH], True)
        await apply(world, ("web", replace(POOL, owner="gw-b", epoch=6)))
        assert (routes(world), seen[1]) == ("bbb", {"gw-b"})


@pytest.mark.parametrize("saved", [True, False])
async def test_a_shards_failover_survives_a_restart_and_fences_the_old_command(world, saved):
    async with spread(world) as agent:
        before = agent.state
        die(world, "gw-b")
        await world.confirmed(command("gw-a", 3), "web.1")
        await agent.persisted.flush()
        assert world._load().fence == agent.state.fence
        assert b"shard_floor" in world.journal.log_path.read_bytes()
    if not saved:
        EdgeJournal(world.journal.path).save(before)
    async with world.running() as agent:
        await apply(world, shard(1, "gw-b", 2))
        assert (routes(world), world.senders(PREFIX), agent.state.fence.shard_floor["web.1"]) == ("aaa", {"gw-a"}, 3)


async def test_a_shard_fails_over_to_the_owner_of_another_before_any_call_to_wireguard(world):
    async with spread(world):
        mark = len(world.operations)
        die(world, "gw-b")
        await world.confirmed(command("gw-a", 3), "web.1")
        assert [kind for kind, _ in world.since(mark)][:2] == ["kernel", "wireguard"]
        assert (routes(world), world.senders(PREFIX)) == ("aaa", {"gw-a"})


async def test_a_shard_reaches_a_gateway_without_one_only_after_the_revocation_and_the_grant(world):
    async with armed(world, replace(POOL, plan=(Plan("gw-b", 4, 1),))):
        await apply(world, shard(1, "gw-a", 2, plan=(Plan("gw-b", 5, 2),)))
        mark, seen = len(world.operations), record_senders(world)
        die(world)
        await world.confirmed(command("gw-b", 5), "web.1")
        assert [kind for kind, _ in world.since(mark)][:3] == ["wireguard", "wireguard", "kernel"]
        assert (routes(world), seen[:2]) == ("bb", [set(), {"gw-b"}])


async def test_a_drain_outlasts_a_refused_route_and_the_commands_of_other_shards(world):
    async with spread(world) as agent:
        agent.moves.linger_s = lambda: 0.0
        with world.lingering():
            world.kernel.failing = KernelRefused(errno.ENOBUFS, "any change")
            world.deliver(shard(1, "gw-a", 5, planned=True))
            await eventually(lambda: world.report("web.1").error, "the refusal")
            await agent.audit()
            assert (routes(world), world.senders(PREFIX)) == ("aba", BOTH)
            world.kernel.failing = None
            await apply(world, shard(2, "gw-a", 6))
            assert (routes(world), world.senders(PREFIX)) == ("aaa", BOTH)
            assert (world.report("web.1").lingering, world.report("web.2").lingering) == (True, False)
        await eventually(lambda: world.senders(PREFIX) == {"gw-a"}, "the end of the drain")


async def test_ending_the_spread_never_revokes_the_pools_owner_and_leaves_nothing(world):
    async with spread(world) as agent:
        seen = record_senders(world)
        await apply(world, ("web", command("gw-a", 1)))
        await apply(world, ("web.1", None), ("web.2", None))
        assert seen and all(senders == {"gw-a"} for senders in seen)
        assert (routes(world), list(agent.state.fence.pools), world.report("web.1")) == ("a", ["web"], None)


async def test_shards_follow_their_pools_addresses_and_deletion_but_not_a_deleted_key(world):
    async with spread(world):
        await apply(world, ("web.1", None), ("web", replace(POOL, prefixes=MAIL, epoch=5)))
        assert (routes(world), world.senders(PREFIX), routes(world, MAIL[0])) == ("", set(), "aba")
        await apply(world, ("web", command(None, 6, MAIL, deleted=True)))
        assert (routes(world, MAIL[0]), world.senders(MAIL[0]), world.report().removed) == ("", set(), True)


async def test_an_edge_that_lost_its_state_removes_the_routes_of_former_shards(world):
    async with spread(world):
        pass
    world.journal.path.unlink()
    async with serving(world, epoch=9) as agent:
        await agent.runtime.reconcile()
        assert (routes(world), len(agent.desired_state().tables)) == ("a", 1)


async def test_invalid_shard_commands_change_nothing(world):
    async with spread(world) as agent:
        before = agent.state.fence
        await apply(world, ("web.2", shard(1, "gw-b", 9)[1]), shard(16, "gw-b", 9), ("web", replace(POOL, spread=17)))
        assert agent.state.fence == before


async def test_a_spread_pool_sends_no_owner_notices(world, monkeypatch):
    monkeypatch.setattr("orchestrator.edge.owner_notices.Channel", lambda *_: pytest.fail("opened a channel"))
    async with spread(world) as agent:
        OwnerNotices(world.config, agent)._send()


async def test_a_new_shard_is_reported_only_after_its_rules_were_tried(world):
    async with armed(world, POOL) as agent:
        runtime, seen = agent.runtime, []
        runtime.controllers += (ClientSpreader(world.config, agent),)
        publish = runtime.publish

        def record(value, type_="", name=""):
            if name == "web.1":
                seen.append("jhash" in (world.kernel.ruleset or ""))
            publish(value, type_, name)

        runtime.publish = record
        await apply(world, shard(1, "gw-b", 2))
        await eventually(lambda: seen, "the shard's report")
        assert all(seen)
