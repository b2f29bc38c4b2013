"""The real loop with a fake store and fake agents: a pool's lifecycle, and each point at which a leader may die."""

from dataclasses import replace

import pytest

from fsm.invariants import check_epoch_owners, check_epochs_increase
from fsm.records import TunnelConfig
from orchestrator.store.schema.records import encode
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import KEYS, MAIL, WEB, World, group, other, settled


def states(world: World, name: str = "web") -> list[str]:
    return [entry.to_state for entry in world.history(name)]


async def test_new_pool_gets_an_owner_a_route_and_a_standby() -> None:
    world, _ = await settled()
    state, owner = world.state()
    assert state == "ActiveHealthy"
    assert owner is not None
    assert world.edges["edge-1"].routes == {"web": owner}
    assert world.gateways[owner].announcing == {"web"}
    assert world.gateways[other(owner)].announcing == set()
    assert world.machine().standby == other(owner)


async def test_history_stays_consistent_through_failover_drain_and_second_failure() -> None:
    world, leader = await settled()
    first = world.machine().owner
    assert first is not None
    second = other(first)
    before = len(world.history())
    world.power_cut(first)
    await world.round(leader, ticks=2)
    assert world.state() == ("ActiveHealthy", second)
    assert states(world)[before:] == [
        "FailureDetected",
        "Withdrawn",
        "PeerUpdated",
        "StandbyAdvertising",
        "ActiveHealthy",
    ]
    world.power_on(first)
    await world.round(leader, ticks=16)
    assert world.state() == ("ActiveHealthy", second), "sticky: no failback"
    assert world.machine().standby == first
    request = world.submit("drain", "web", reason="maintenance")
    await world.round(leader, ticks=2)
    assert world.answer(request).accepted
    assert world.state() == ("ActiveHealthy", first)
    world.power_cut(first)
    await world.round(leader, ticks=2)
    assert world.state() == ("ActiveHealthy", second)
    assert world.issued_epochs() == sorted(set(world.issued_epochs())), "the counter only rises"
    entries = world.history()
    assert [entry.seq for entry in entries] == list(range(1, len(entries) + 1))
    assert not check_epochs_increase("web", entries)
    assert not check_epoch_owners({"web": entries})


async def test_two_pools_fail_over_in_one_transaction() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    for name in ("web", "mail"):
        world.submit("move", name, "gw-a")
    await world.round(leader, ticks=2)
    assert {world.machine(n).owner for n in ("web", "mail")} == {"gw-a"}
    world.power_cut("gw-a")
    world.run_agents()
    before = world.server.revision
    await leader.run_pass()
    moved = [world.server.items[KEYS.machine("pool", n)].mod_revision for n in ("web", "mail")]
    assert moved == [before + 1, before + 1], "one transaction for both"
    epochs = {world.machine(n).epoch for n in ("web", "mail")}
    assert len(epochs) == 2, "but a number each"
    await world.round(leader, ticks=2)
    assert world.state("web") == world.state("mail") == ("ActiveHealthy", "gw-b")


async def test_stranded_pool_keeps_its_route_until_a_gateway_returns() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    assert owner is not None
    for name in ("gw-a", "gw-b"):
        world.power_cut(name)
    await world.round(leader, ticks=4)
    assert world.state() == ("Stranded", owner)
    assert world.edges["edge-1"].routes["web"] == owner, "nothing is withdrawn without a target"
    assert "NoStandby" in [c.type for c in world.machine().conditions]
    world.power_on(other(owner))
    await world.round(leader, ticks=16)
    assert world.state() == ("ActiveHealthy", other(owner))


async def test_unreachable_edge_blocks_moves_and_its_return_changes_no_owner() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    assert owner is not None
    edge = world.edges["edge-1"]
    edge.reachable = False
    await world.round(leader, ticks=8)
    assert "EdgeUnreachable" in [c.type for c in world.machine().conditions]
    request = world.submit("move", "web", other(owner))
    await world.round(leader, ticks=60)
    assert not world.answer(request).accepted, "nobody can say whether the target is ready"
    edge.reachable = True
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", owner)
    assert "EdgeUnreachable" not in [c.type for c in world.machine().conditions]


async def test_drained_gateway_is_emptied_and_used_only_as_a_last_resort() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    drained = world.submit("gateway-drain", "gw-a", reason="kernel update")
    await world.round(leader, ticks=4)
    assert world.answer(drained).accepted
    assert {world.machine(n).owner for n in ("web", "mail")} == {"gw-b"}
    world.power_cut("gw-b")
    await world.round(leader, ticks=4)
    assert {world.state(n) for n in ("web", "mail")} == {("ActiveHealthy", "gw-a")}, "that is better than an outage"
    world.power_on("gw-b")
    await world.round(leader, ticks=16)
    assert {world.state(n) for n in ("web", "mail")} == {("ActiveHealthy", "gw-b")}, "and it is emptied again"


async def test_a_gateway_that_shuts_down_hands_its_pools_over() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    assert owner is not None
    world.gateways[owner].leaving = True
    await world.round(leader, ticks=4)
    assert world.state() == ("ActiveHealthy", other(owner))
    assert "Draining" in states(world)


async def test_a_deleted_pool_leaves_no_key() -> None:
    world, leader = await settled(group(), WEB, MAIL)
    leader.offer(group(), MAIL)
    await world.round(leader, ticks=4)
    assert world.leftovers() == []
    assert world.edges["edge-1"].routes["web"] is None
    assert world.state("mail")[0] == "ActiveHealthy"
    leader.offer(group())
    await world.round(leader, ticks=4)
    leader.offer()
    await world.round(leader, ticks=4)
    left = {key.split("/")[3] for key in world.keys_under()} - {"agents", "heartbeats", "leader"}
    assert left == {"counter", "spec", "observed", "history"}, world.keys_under()
    agents = [("edge", "edge-1"), ("node", "gw-a"), ("node", "gw-b")]
    for agent in agents:
        log = (change for _, changes in world.server.log for change in changes)
        configs = [change.value for change in log if change.key == KEYS.desired(*agent, "group", "group")]
        assert configs[-2:] == [encode(TunnelConfig()), None], "released explicitly: agents ignore a deleted key"
    assert [gateway.tunnels for gateway in world.gateways.values()] == [0, 0]
    specs = [key for key in world.keys_under("spec") if "/DeletedPool/" not in key]
    assert specs == [KEYS.spec("Identity", f"{role}.{name}") for role, name in agents]


async def test_recreated_pool_starts_above_its_old_epochs() -> None:
    world, leader = await settled()
    epoch = world.machine().epoch
    leader.offer(group())
    await world.round(leader, ticks=4)
    leader.offer(group(), WEB)
    await world.round(leader, ticks=4)
    assert world.state()[0] == "ActiveHealthy"
    assert world.machine().epoch > epoch
    assert world.edges["edge-1"].refusals == []


async def test_pool_recreated_while_terminating_becomes_healthy() -> None:
    world, leader = await settled()
    leader.offer(group())
    await leader.run_pass()
    await leader.run_pass()
    assert world.state()[0] == "Terminating"
    leader.offer(group(), WEB)
    await world.round(leader, ticks=8)
    assert world.state()[0] == "ActiveHealthy"
    assert world.edges["edge-1"].refusals == []


class Crash(Exception):
    """Simulates the death of the leader's process."""


def crashing(store: FakeStore, at: int, applied: bool) -> None:
    """Let a store's replica die at transaction number `at` from here on: after it was applied, or before."""
    real, count = store.txn, 0

    async def txn(guards: object, ops: object) -> object:
        nonlocal count
        count += 1
        if count < at:
            return await real(guards, ops)  # type: ignore[arg-type]
        if count == at and applied:
            await real(guards, ops)  # type: ignore[arg-type]
        raise Crash

    store.txn = txn  # type: ignore[method-assign, assignment]


async def run_until_crash(world: World, at: int, applied: bool, how: str) -> bool:
    """The first leader fails the pool over and dies on the way; whether it got that far."""
    dying = world.leader("orchestrator-1")
    dying.offer(group(), WEB)
    await world.round(dying)
    crashing(dying.store, at, applied)
    try:
        if how == "failover":
            world.power_cut(world.machine().owner or "")
        elif how == "drain":
            world.submit("drain", "web")
        else:
            dying.offer(group())
        await world.round(dying, ticks=3)
    except Crash:
        return True
    return False


@pytest.mark.parametrize("applied", [True, False], ids=["applied", "not-applied"])
@pytest.mark.parametrize("how", ["failover", "drain", "delete"])
async def test_new_leader_finishes_the_work_of_one_that_crashed_at_any_transaction(how: str, applied: bool) -> None:
    at, crashed = 1, True
    while crashed:
        world, first = await settled()
        owner = world.machine().owner
        first.leading = False
        crashed = await run_until_crash(world, at, applied, how)
        heir = world.heir(group(), *(() if how == "delete" else (WEB,)))
        await world.round(heir, ticks=12)
        if how == "delete" and not world.keys_under("machines"):
            assert world.leftovers() == []
        elif how == "delete":
            # It died before the deletion was recorded, and a missing manifest alone deletes nothing.
            assert at == 1 and not applied
            assert world.state() == ("ActiveHealthy", owner)
        elif (how, at, applied) == ("drain", 1, False):  # only a client that still waits repeats its request
            assert world.state() == ("ActiveHealthy", owner)
        else:
            assert world.state() == ("ActiveHealthy", other(owner)), (how, at, applied, states(world))
            entries = world.history()
            assert [entry.seq for entry in entries] == list(range(1, len(entries) + 1))
            assert not check_epoch_owners({"web": entries})
        assert world.issued_epochs() == sorted(set(world.issued_epochs()))
        assert world.edges["edge-1"].refusals == []
        at += 1
    assert at > 3, "it was never killed on the way"


async def test_pool_history_keeps_the_last_200_entries() -> None:
    world, leader = await settled()
    for _ in range(30):
        for gateway in ("gw-a", "gw-b"):
            world.submit("move", "web", gateway)
            await world.round(leader, ticks=2, step_s=400.0)
            for g in world.gateways.values():
                g.healthy_since_s = 0.0
            await world.round(leader)
    entries = world.history()
    assert world.machine().seq > 220
    assert [entry.seq for entry in entries] == list(range(world.machine().seq - 199, world.machine().seq + 1))


async def test_tunnel_slots_are_stable_when_gateways_join_and_leave() -> None:
    world = World(("gw-a", "gw-b", "gw-c"))
    _, leader = await settled(group("gw-a", "gw-b", "gw-c"), WEB, world=world)
    slots = dict(leader.cache.groups()["group"].slots)
    leader.offer(group("gw-c", "gw-b"), WEB)
    await world.round(leader, ticks=4)
    after = leader.cache.groups()["group"].slots
    assert {name: after[name] for name in ("gw-b", "gw-c")} == {name: slots[name] for name in ("gw-b", "gw-c")}
    leader.offer(group("gw-c", "gw-b"), replace(WEB, hold=True))
    await world.round(leader, ticks=2)
    assert leader.cache.groups()["group"].slots == after


async def test_tunnel_config_is_kept_after_the_gateways_etcd_lease_expires() -> None:
    world, leader = await settled()
    before = world.server.items[KEYS.desired("edge", "edge-1", "group", "group")]
    world.power_cut("gw-b")
    world.expire("node", "gw-b")
    await world.round(leader, ticks=4)
    assert world.server.items[KEYS.desired("edge", "edge-1", "group", "group")] == before
    heir = world.heir(group(), WEB)
    await world.round(heir, ticks=2)
    assert world.server.items[KEYS.desired("edge", "edge-1", "group", "group")] == before


async def test_stalled_store_watch_does_not_age_heartbeats() -> None:
    world, leader = await settled()
    before = world.server.revision
    leader.silent_since_s = world.clock.now()
    for _ in range(20):
        world.clock.seconds += 0.5
        leader.loop.wake()
        await leader.loop.run_pass()
    assert world.server.revision == before, "no condition, no move: nothing is known"


async def test_missing_heartbeats_go_stale_while_the_store_watch_works() -> None:
    world, leader = await settled()
    for _ in range(6):
        world.clock.seconds += 0.5
        await leader.run_pass()
    assert {"EdgeUnreachable", "NoStandby"} <= {c.type for c in world.machine().conditions}
    assert world.machine().state == "ActiveHealthy"


async def test_preempt_delay_starts_when_the_preferred_gateway_is_ready_again() -> None:
    world, leader = await settled(group(preempt=True, preempt_delay_s=30.0), WEB)
    first = world.machine().owner
    assert first is not None
    world.power_cut(first)
    await world.round(leader, ticks=4)
    assert world.machine().owner == other(first)
    world.clock.seconds += 60.0
    world.power_on(first)
    await world.round(leader, ticks=16)
    assert world.machine().owner == other(first), "it was ready for long, but not since then"
    world.clock.seconds += 30.0
    await world.round(leader, ticks=4)
    assert world.machine().owner == other(first), "the leader stood still, and saw nothing"
    await world.round(leader, ticks=120)
    assert world.machine().owner == first and world.machine().last_move["cause"] == "preempt"


async def test_brief_bgp_session_drop_causes_no_move() -> None:
    """BFD ends a session by mistake where a machine stood still; packets pass, and clients keep their connections."""
    world, leader = await settled()
    owner, before = world.machine().owner, len(world.history())
    assert owner is not None
    for _ in range(3):
        world.gateways[owner].bird = False
        await world.round(leader, ticks=16)
        world.gateways[owner].bird = True
        await world.round(leader, ticks=8)
    assert states(world)[before:] == []
    world.gateways[owner].bird = False
    await world.round(leader, ticks=24)
    assert world.state() == ("ActiveHealthy", other(owner)), "one that stays away does"
    assert states(world)[before:][0] == "Draining"


async def test_owner_that_dies_with_its_session_down_fails_over_immediately() -> None:
    world, leader = await settled()
    owner = world.machine().owner
    assert owner is not None
    world.gateways[owner].bird = False
    await world.round(leader, ticks=4)
    assert world.machine().owner == owner
    world.power_cut(owner)
    await world.round(leader, ticks=2)
    assert world.state() == ("ActiveHealthy", other(owner))
