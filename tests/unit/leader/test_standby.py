"""The leader tells a gateway that asks whether it could take every pool, so that restarts can follow one another."""

from dataclasses import replace

from fsm.records import NodeReport, Precondition, SyncReport
from tests.support.leader.model import MAIL, WEB, World
from tests.unit.leader.standbys import answer, key
from tests.unit.leader.status import settled_on_gw_a

SESSION_POOL = replace(WEB, session_addresses=("10.10.0.200",))


async def test_leader_stores_a_standby_readiness_reply_only_while_the_gateways_query_is_open():
    world, leader = await settled_on_gw_a(WEB, MAIL)
    assert not world.keys_under(key())
    assert await answer(world, leader) == ""
    world.lan["gw-b"] = NodeReport("i-gw-b", True)
    await world.round(leader, ticks=4)
    assert not world.keys_under(key())


async def test_standby_readiness_reply_names_the_pool_and_the_failed_precondition():
    world, leader = await settled_on_gw_a(WEB)
    failed = (Precondition("bird", False),)
    assert await answer(world, leader, ready=False, preconditions=failed) == "pool web: preconditions: bird"
    assert await answer(world, leader) == ""


async def test_drained_gateway_counts_as_standby_for_a_rolling_restart():
    world, leader = await settled_on_gw_a(WEB)
    world.submit("gateway-drain", "gw-b")
    failed = (Precondition("bird", False),)
    assert await answer(world, leader, ready=False, preconditions=failed) == "pool web: preconditions: bird, drained"
    assert await answer(world, leader) == ""
    assert world.machine().owner == "gw-a"
    world.lan["gw-a"] = NodeReport("i-gw-a", True, leaving=True)
    await world.round(leader, ticks=8)
    assert (world.machine().owner, world.machine().last_move["cause"]) == ("gw-b", "gateway shutting down")
    world.lan["gw-a"] = NodeReport("i-gw-a", True)
    await world.round(leader, ticks=8)
    assert world.machine().owner == "gw-a"


async def test_standby_for_session_addresses_needs_conntrack_sync_with_the_owner():
    world, leader = await settled_on_gw_a(SESSION_POOL, MAIL)
    silent = await answer(world, leader, sync=SyncReport({"gw-a": "silent"}))
    assert silent == "pool web: conntrack sync with gw-a is silent"
    assert await answer(world, leader, sync=SyncReport({"gw-a": "ok"})) == ""


async def test_last_live_gateway_passes_the_readiness_query_despite_a_drain_and_a_dead_peer():
    world, leader = await settled_on_gw_a(SESSION_POOL)
    world.power_cut("gw-b")
    world.submit("gateway-drain", "gw-a")
    await world.round(leader, ticks=8)
    assert await answer(world, leader, "gw-a", sync=SyncReport({"gw-b": "silent"})) == ""


async def test_standby_readiness_query_passes_when_there_are_no_pools():
    world = World()
    leader = world.leader()
    assert await answer(world, leader, ready=False) == ""
