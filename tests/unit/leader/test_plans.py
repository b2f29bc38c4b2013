"""Plans that an edge carries out by itself: adopted exactly once, by whichever leader, or superseded."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

import pytest

from fsm.invariants import check_epoch_owners, check_epochs_increase
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import KEYS, MAIL, WEB, Replica, World, group, other, settled


async def armed(*gateways: str) -> tuple[World, Replica]:
    world = World(gateways or ("gw-a", "gw-b"))
    for edge in world.edges.values():
        edge.autonomous = True
    return await settled(group(*world.gateways), WEB, MAIL, world=world)


def assert_invariants(world: World) -> None:
    """Assert the invariants of histories and epochs."""
    histories = {name: world.history(name) for name in ("web", "mail")}
    assert not check_epoch_owners(histories)
    for name, entries in histories.items():
        assert not check_epochs_increase(name, entries)
        assert [e.seq for e in entries] == list(range(1, len(entries) + 1))
    assert world.issued_epochs() == sorted(set(world.issued_epochs()))
    assert all(edge.refusals == [] for edge in world.edges.values())
    for name in histories:
        assert world.edges["edge-1"].routes[name] == world.machine(name).owner


def adoptions(world: World, name: str) -> int:
    return Counter(entry.event for entry in world.history(name))["PlanExecuted"]


async def test_plan_executed_without_a_leader_is_adopted_once_with_its_epoch() -> None:
    world, leader = await armed()
    owner = world.machine().owner
    plan = world.machine().plan[0]
    leader.leading = False
    world.power_cut(owner or "")
    world.clock.seconds += 5.0
    world.run_agents()
    assert world.edges["edge-1"].routes["web"] == plan.target
    heir = world.heir(group(), WEB, MAIL)
    await world.round(heir, ticks=8)
    assert world.state() == ("ActiveHealthy", plan.target)
    assert plan.epoch in [entry.epoch for entry in world.history()]
    assert adoptions(world, "web") == 1
    assert_invariants(world)


@pytest.mark.parametrize("fate", ["applied", "not applied"])
@pytest.mark.parametrize("nth", [1, 2, 3])
async def test_plan_is_adopted_once_when_the_commit_reply_is_lost(fate: str, nth: int) -> None:
    world, leader = await armed()
    owner = world.machine().owner
    real, count = leader.store.txn, 0

    async def txn(guards: object, ops: object) -> object:
        nonlocal count
        count += 1
        if count == nth:
            leader.store.lose_answer = fate  # type: ignore[assignment]
        return await real(guards, ops)  # type: ignore[arg-type]

    leader.store.txn = txn  # type: ignore[method-assign, assignment]
    world.power_cut(owner or "")
    await world.round(leader, ticks=6)
    assert world.state() == ("ActiveHealthy", other(owner))
    assert adoptions(world, "web") == 1
    assert_invariants(world)


async def test_newer_leader_move_supersedes_the_plan_that_the_edge_executed() -> None:
    world, leader = await armed("gw-a", "gw-b", "gw-c")
    edge = world.edges["edge-1"]
    owner = world.machine().owner or ""
    planned, number = world.machine().plan[0].target, world.machine().plan[0].epoch
    third = next(g for g in world.gateways if g not in (owner, planned))
    edge.autonomous = False
    world.submit("move", "web", third)
    leader.sync()
    leader.loop.wake()
    await leader.loop.run_pass()  # committed to etcd, but not yet received by the edge
    edge.autonomous = True
    world.power_cut(owner)
    world.execute_plans()
    assert edge.routes["web"] == planned
    await world.round(leader, ticks=12)
    assert world.state()[0] == "ActiveHealthy"
    assert world.machine().owner != owner
    assert [(e["plan"], e["target"], e["edge"]) for e in superseded_evidence(world)] == [
        (str(number), planned, "edge-1")
    ]
    assert_invariants(world)


async def supersede_unreported_plan(world: World, leader: Replica) -> int:
    """Kill the owner during a move to a third gateway that the edge has not received. Returns the plan's epoch."""
    owner, plan = world.machine().owner or "", world.machine().plan[0]
    world.submit("move", "web", next(g for g in world.gateways if g not in (owner, plan.target)))
    await leader.run_pass()
    world.power_cut(owner)
    world.execute_plans()
    assert world.edges["edge-1"].routes["web"] == plan.target
    return plan.epoch


def superseded_evidence(world: World) -> list[Mapping[str, str]]:
    return [entry.evidence for entry in world.history() if entry.event == "PlanSuperseded"]


@pytest.mark.parametrize("fate", ["applied", "not applied"])
@pytest.mark.parametrize("nth", range(1, 7))
async def test_superseded_plan_is_recorded_once_despite_leader_changes_and_lost_replies(fate: str, nth: int) -> None:
    world, leader = await armed("gw-a", "gw-b", "gw-c")
    number = await supersede_unreported_plan(world, leader)
    count = 0
    real = FakeStore.txn

    def losing(replica: Replica) -> Replica:
        async def txn(guards: object, ops: object) -> object:
            nonlocal count
            count += 1
            if count == nth:
                replica.store.lose_answer = fate  # type: ignore[assignment]
            return await real(replica.store, guards, ops)  # type: ignore[arg-type]

        replica.store.txn = txn  # type: ignore[method-assign, assignment]
        return replica

    losing(leader)
    for successor in range(2, 6):
        await world.round(leader, ticks=2)
        leader.leading = False
        leader = losing(world.leader(f"orchestrator-{successor}"))
        leader.offer(group("gw-a", "gw-b", "gw-c"), WEB, MAIL)
    await world.round(leader, ticks=12)
    assert count >= nth, "an answer was lost"
    assert world.state()[0] == "ActiveHealthy"
    assert len(superseded_evidence(world)) == 1 and adoptions(world, "web") == 0
    said = world.machine().superseded
    assert (said["epoch"], said["edge"]) == (number, "edge-1") and int(said["by_epoch"]) > number
    assert_invariants(world)


async def test_recreated_pool_does_not_inherit_executed_plans() -> None:
    """The edge need not have noticed that it was gone."""
    world, leader = await armed()
    world.power_cut(world.machine().owner or "")
    await world.round(leader, ticks=6)
    assert adoptions(world, "web") == 1
    fence = world.edges["edge-1"].fence
    leader.offer(group(), MAIL)
    await world.round(leader, ticks=4)
    assert not world.keys_under("machines/pool/web")
    remembered = fence.pools["web"].carried_out
    assert remembered
    leader.offer(group(), WEB, MAIL)
    world.power_on(next(g.name for g in world.gateways.values() if not g.powered))
    for _ in range(12):
        await world.round(leader, ticks=2)
        edge = world.edges["edge-1"]
        if "web" in edge.fence.pools:
            kept = replace(edge.fence.pools["web"], carried_out=remembered)
            edge.fence = replace(edge.fence, pools={**edge.fence.pools, "web": kept})
    assert world.state()[0] == "ActiveHealthy" and superseded_evidence(world) == []


async def test_edge_survives_two_consecutive_failures_without_a_leader() -> None:
    world, leader = await armed("gw-a", "gw-b", "gw-c")
    leader.leading = False
    chain = [plan.target for plan in world.machine().plan]
    assert len(chain) == 2
    for name in (world.machine().owner or "", chain[0]):
        world.power_cut(name)
        world.run_agents()
    assert world.edges["edge-1"].routes["web"] == chain[1]
    heir = world.heir(group("gw-a", "gw-b", "gw-c"), WEB, MAIL)
    await world.round(heir, ticks=12)
    assert world.state() == ("ActiveHealthy", chain[1])
    assert_invariants(world)


async def test_deposed_leader_adopts_no_plan() -> None:
    world, deposed = await armed()
    heir = world.heir(group(), WEB, MAIL)
    await world.round(heir, ticks=2)
    world.power_cut(world.machine().owner or "")
    world.run_agents()
    before = dict(world.server.items)
    for _ in range(3):
        assert not await deposed.run_pass()
    assert dict(world.server.items) == before
    await world.round(heir, ticks=6)
    assert adoptions(world, "web") == 1
    assert_invariants(world)


async def test_hold_revokes_the_failover_plan() -> None:
    world, leader = await armed()
    owner = world.machine().owner
    world.submit("hold", "web")
    await world.round(leader, ticks=2)
    world.power_cut(owner or "")
    await world.round(leader, ticks=6)
    assert world.state() == ("Held", owner)
    assert world.edges["edge-1"].routes["web"] == owner


async def test_reserved_epochs_are_never_given_to_another_pool() -> None:
    world, leader = await armed("gw-a", "gw-b", "gw-c")
    reserved = {plan.epoch: name for name in ("web", "mail") for plan in world.machine(name).plan}
    assert len(reserved) == 4
    assert max(reserved) <= int(world.server.items[KEYS.epoch_counter].value)
    for name in ("gw-a", "gw-b", "gw-c", "gw-a"):
        world.submit("move", "web", name)
        world.submit("move", "mail", name)
        await world.round(leader, ticks=8)
    for name in ("web", "mail"):
        for entry in world.history(name):
            assert reserved.get(entry.epoch, name) == name
    assert_invariants(world)
