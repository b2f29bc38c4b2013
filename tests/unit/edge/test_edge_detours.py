"""The edge's detours with a fake kernel: where they lead, and what commands, failovers and restarts do to them."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dataplane.errors import KernelRefused
from dataplane.sync import liveness
from fsm.records import Plan
from fsm.records.finishing import DetourTerms, FormerOwner, Remaining
from orchestrator.edge import keeper
from orchestrator.edge.owner_notices import OwnerNotices
from orchestrator.edge.state import commands
from tests.support.agents.edge_world import EdgeWorld, command, die, serving
from tests.support.agents.fakes import WEB
from tests.support.agents.flow_table import flow, flow_table
from tests.support.waiting import eventually

ARMED = command("gw-a", 1, plan=(Plan("gw-b", 2, 1),), detour=DetourTerms(600))
ON_STANDBY = flow("198.51.100.7:4000", "192.0.2.1:80")._replace(mark=0x200_0000)


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setattr(liveness, "is_tracking", lambda version: True)
    monkeypatch.setattr(liveness, "open_test", lambda: lambda each: True)
    for name in ("COUNT_S", "TICK_S", "LASTING_S"):
        monkeypatch.setattr(keeper, name, 0.01)
    flow_table(monkeypatch, ON_STANDBY)
    return EdgeWorld(tmp_path)


async def send(world, pool):
    world.deliver(("web", pool))
    await eventually(lambda: world.report().revision == world.revision, "the command's report")
    await world.idle()


@asynccontextmanager
async def armed(world, pool=ARMED):
    async with serving(world) as agent:
        for gateway in ("gw-a", "gw-b"):
            world.session(gateway, up=True)
        await agent.sessions.poll()
        await send(world, pool)
        yield agent


async def detour(world):
    world.fall_silent("gw-a", "gw-b")
    await world.routes_via("gw-b")


def held(agent):
    return agent.state.keeping["web"].gateways if agent.state.keeping else set()


async def reviewed(world):
    agent = world.agent
    await eventually(lambda: not (agent.detours._due.is_set() or agent.keeper.staging.locked()), "the review")
    return world.kernel.routes_to(WEB[0])


async def test_a_detour_outlasts_passes_and_commands_and_changes_nothing_that_the_leader_knows(world):
    async with armed(world) as agent:
        await detour(world)
        await send(world, replace(ARMED, plan=()))
        await agent.audit()
        assert await reviewed(world) == ["bgplb-g1"] and world.senders(WEB[0]) == {"gw-a", "gw-b"}
        report = world.report()
        assert (report.owner, report.epoch, report.installed, report.executed_plan) == ("gw-a", 1, True, None)


@pytest.mark.parametrize(
    "pool",
    [replace(ARMED, detour=None), replace(ARMED, plan=()), replace(ARMED, detour=DetourTerms(600, unfit=("gw-b",)))],
    ids=["no terms", "no plan", "unfit"],
)
async def test_no_detour_begins_without_the_leaders_consent(world, pool):
    async with armed(world, pool):
        world.fall_silent("gw-a", "gw-b")
        assert await reviewed(world) == ["bgplb-g0"]


async def test_no_detour_begins_if_open_connections_could_not_stay(world):
    async with armed(world) as agent:

        async def refuse(_tasks):
            raise KernelRefused(0, "nft")

        agent.keeper.rules.install = refuse
        world.fall_silent("gw-a", "gw-b")
        assert await reviewed(world) == ["bgplb-g0"]


async def test_an_owner_that_is_heard_while_the_rules_load_keeps_its_pool(world):
    async with armed(world) as agent:
        install, abandoned = agent.keeper.rules.install, []

        async def slow(tasks):
            await install(tasks)
            world.hear("gw-a")

        agent.keeper.rules.install = slow
        agent.detours.on_abandoned = lambda owners: abandoned.append((*owners, "kept_" in world.kernel.ruleset))
        world.fall_silent("gw-a", "gw-b")
        assert await reviewed(world) == ["bgplb-g0"] and abandoned == [("gw-a", False)]


async def test_the_failover_has_the_evidence_and_the_outage_until_the_detour(world):
    async with armed(world) as agent:
        losses = []
        agent.keeper.on_lost = losses.extend
        await detour(world)
        since_s, left_s = agent.moves.entry_for("web").detour_s
        die(world)
        await eventually(lambda: world.report().outage_estimate_ms and losses, "the outage", explain=world.report)
        assert world.report().outage_estimate_ms == round((left_s - since_s) * 1000, 1)
        assert world.report().left.silent.endswith("while gw-b answered 3 probes")
        assert [each.gateway for each in losses] == ["gw-a"] and world.senders(WEB[0]) == {"gw-b"}
        assert not agent.state.detours and not agent.state.keeping


async def test_an_owner_that_only_this_edge_has_lost_keeps_its_connections_while_the_leader_decides(world, monkeypatch):
    flow_table(monkeypatch, flow("198.51.100.8:4000", "192.0.2.1:80"))  # without any, the first count ends the hold
    async with armed(world, replace(ARMED, plan=(), fallback=ARMED.plan)) as agent:
        await detour(world)
        die(world)
        await world.idle()
        assert held(agent) == {"gw-a"} and await reviewed(world) == ["bgplb-g1"]
        world.reply("gw-a", passes=True)
        await send(world, command("gw-b", 3, planned=True, former=(FormerOwner("gw-a", 3, 600),)))
        await eventually(lambda: world.report().remaining, "a count")
        assert held(agent) == {"gw-a"} and not agent.state.detours
        assert not agent.state.keeping["web"].holds[0].is_silent


async def test_the_leader_takes_the_standbys_connections_over_and_can_end_them(world):
    async with armed(world) as agent:
        await detour(world)
        world.hear("gw-a")
        await eventually(lambda: world.report().detoured == (Remaining("gw-b", 1, 1),), "the count")
        await send(world, ARMED)
        assert held(agent) == {"gw-b"} and world.kernel.routes_to(WEB[0]) == ["bgplb-g0"]
        await send(world, replace(ARMED, former=(FormerOwner("gw-b", 1, 600),)))
        assert (world.report().detoured, world.report().remaining) == ((), (Remaining("gw-b", 1, 1),))
        await send(world, ARMED)
        await eventually(lambda: world.senders(WEB[0]) == {"gw-a"}, "the standby is fenced off")


@pytest.mark.parametrize("cause", ["the standby fails", "the pool is held"])
async def test_a_detour_ends_although_the_owner_is_silent(world, cause):
    async with armed(world) as agent:
        await detour(world)
        if cause == "the standby fails":
            world.reply("gw-b", passes=False)
            agent.observe()
        else:
            await send(world, replace(ARMED, plan=(), detour=None))
        await world.routes_via("gw-a")


async def test_a_restart_takes_a_detour_for_no_failover_and_ends_it_when_the_owner_is_heard(world):
    async with armed(world):
        await detour(world)
        await world.idle()
    async with world.running() as agent:
        await world.idle()
        assert await reviewed(world) == ["bgplb-g1"] and agent.state.fence.pools["web"].command.owner == "gw-a"
        world.hear("gw-a")
        await world.routes_via("gw-a")


@pytest.mark.parametrize(("lans", "holders"), [((), ["gw-b"]), ((("gw-a",), ("gw-b",)), ["gw-b", "gw-a"])])
async def test_a_silent_owner_keeps_its_session_address_only_on_another_lan(world, lans, holders):
    async with armed(world) as agent:
        agent.persisted.state = replace(agent.state, base=replace(agent.state.base, lans=lans))
        await detour(world)
        assert OwnerNotices(world.config, agent)._holders("web", commands(agent.state)["web"]) == holders


async def test_an_owner_that_returns_as_its_session_times_out_is_given_one_more_probe(world):
    async with armed(world) as agent:
        world.fall_silent("gw-a", "gw-b", since_s=0.5)
        await world.routes_via("gw-b")
        world.hear("gw-a")
        die(world)
        assert agent.health.observation("gw-a").probe == "doubtful"
        await eventually(lambda: world.report().executed_plan == 2, "the failover, since that probe fails too")
