"""Compromised agents and operators can harm only themselves with the records that they may write.

`tests/contract/security/test_untrusted_writes.py` tests the same with a real etcd, its roles and arbitrary writes.
"""

from dataclasses import replace
from typing import Any

import pytest

from fsm.fence import FenceState
from fsm.records import (
    AgentRecord,
    EdgePoolReport,
    LeaderStatus,
    NodePoolReport,
    NodeReport,
    Plan,
    Request,
    TunnelConfig,
)
from orchestrator.leader.housekeeping import REQUEST_BATCH_SIZE
from orchestrator.store.port import Put
from orchestrator.store.rate_limit import BURST_SIZE, REFILL_INTERVAL_S
from orchestrator.store.schema.admission import MAX_EPOCH_LEAD
from tests.support.agents.fakes import key_of
from tests.support.leader.model import KEYS, WEB, Replica, World, group, other, pool, settled

EDGE = AgentRecord("edge-1", "edge", "i-edge-1", "1", key_of("edge-1"))
WEB_AT_EDGE = KEYS.observed("edge", "edge-1", "pool", "web")


async def two_edges() -> tuple[World, Replica]:
    """A converged world in which edge-2 looks alive but no longer applies commands."""
    edges = ("edge-1", "edge-2")
    world, leader = await settled(group(edges=edges), WEB, world=World(edges=edges))
    world.edges["edge-2"].applies_commands = False
    return world, leader


# ---- false reports from an edge ----------------------------------------------------------------------------------


async def test_false_plan_report_from_one_edge_does_not_move_other_edges() -> None:
    world, leader = await two_edges()
    record, to = world.machine(), other(world.machine().owner)

    async def claim(epoch):
        say = EdgePoolReport(epoch, to, True, True, announced_by=(record.owner,), executed_plan=epoch)
        world.put(KEYS.observed("edge", "edge-2", "pool", "web"), say)
        await world.round(leader, ticks=12, step_s=0.25)

    await claim(record.reserve[-1].epoch + 1)
    assert world.machine().epoch == record.epoch, "a number that nobody gave"
    assert any("an epoch that was never allocated" in problem for problem in leader.loop.problems())

    await claim(record.plan[0].epoch)
    assert world.edges["edge-1"].routes["web"] == record.owner == world.machine().owner
    assert world.machine().epoch > record.plan[0].epoch, "that of its fallback: it has to obey a higher one"


@pytest.mark.parametrize("field", ["needs_above", "epoch"])
async def test_epochs_for_an_edge_that_always_claims_to_be_ahead_are_rate_limited(field: str) -> None:
    """Each new epoch costs the other edges a command, and takes an entry in the pool's history."""
    world, leader = await two_edges()
    taken = len(world.issued_epochs())
    for _ in range(100):
        record = world.machine()
        ahead = record.epoch + 1
        world.put(KEYS.agent("edge", "edge-2"), AgentRecord("edge-2", "edge", "i-edge-2", "1", key_of("edge-2")))
        world.edges["edge-2"].fence = FenceState({}, dict.fromkeys(WEB.addresses, ahead))  # so its report names it
        said: dict[str, Any] = {"epoch": record.epoch, field: ahead}
        world.put(KEYS.observed("edge", "edge-2", "pool", "web"), EdgePoolReport(owner=record.owner, **said))
        await world.round(leader)
        world.clock.seconds += 0.1
    assert 5 < len(world.issued_epochs()) - taken <= BURST_SIZE + 1
    assert world.machine().owner == world.edges["edge-1"].routes["web"]


async def test_outage_history_entries_are_rate_limited() -> None:
    world, leader = await two_edges()
    world.edges["edge-2"].applies_commands = True
    world.submit("move", "web")
    await world.round(leader, ticks=12)
    world.edges["edge-2"].applies_commands = False
    for number in range(100):
        record = world.machine()
        said = EdgePoolReport(record.epoch, record.owner, True, True, outage_estimate_ms=number + 1.0)
        world.put(KEYS.observed("edge", "edge-2", "pool", "web"), said)
        await world.round(leader)
        world.clock.seconds += 0.1
    entries = [entry for entry in world.history() if entry.event == "OutageMeasured"]
    assert 5 < len(entries) <= BURST_SIZE + 1


async def test_edge_that_never_confirms_does_not_cycle_the_pool_through_gateways() -> None:
    """What the other edge has confirmed works: the pool stays there, and does not try every gateway in turn."""
    edges, gateways = ("edge-1", "edge-2"), ("gw-a", "gw-b", "gw-c")
    world, leader = await settled(group(*gateways, edges=edges), WEB, world=World(gateways, edges))
    owner = str(world.machine().owner)
    world.edges["edge-2"].applies_commands = False
    world.power_cut(owner)
    sent_to = set()
    for _ in range(60):
        await world.round(leader)
        world.clock.seconds += 0.5
        sent_to.add(world.edges["edge-1"].routes["web"])
    assert len(sent_to) == 1 and owner not in sent_to, sent_to


async def test_leader_keeps_the_owner_that_all_edges_use_after_an_old_pool_record_is_restored() -> None:
    """The record is older than the state on which all edges agree, so no route changes."""
    edges = ("edge-1", "edge-2")
    world, leader = await settled(group(edges=edges), WEB, world=World(edges=edges))
    before = world.server.items[KEYS.machine("pool", "web")].value
    world.submit("move", "web")
    await world.round(leader, ticks=8)
    moved = world.machine()
    world.server.commit([Put(KEYS.machine("pool", "web"), before)])
    await world.round(leader, ticks=8)
    assert (world.machine().owner, world.machine().epoch) == (moved.owner, moved.epoch)


async def test_history_entries_for_superseded_plans_are_bounded() -> None:
    world, leader = await settled()
    for _ in range(3):
        world.submit("move", "web")
        await world.round(leader, ticks=12)
    record = world.machine()
    world.edges["edge-1"].applies_commands = False
    plans = tuple(Plan("gw-a", epoch, 0) for epoch in range(1, record.epoch))
    world.put(WEB_AT_EDGE, EdgePoolReport(record.epoch, record.owner, True, True, carried_out=plans))
    await world.round(leader, ticks=2)
    entries = [entry for entry in world.history() if entry.event == "PlanSuperseded"]
    assert 1 <= len(entries) <= 4, entries


async def test_false_lan_report_from_a_standby_causes_no_move() -> None:
    """The standby drops the owner's LAN probes, so the owner reaches no host, and claims to reach others itself."""
    world, leader = await settled()
    owner = world.machine().owner
    evil = other(owner)
    world.register_node(evil, "10.10.0.250")
    lost = NodeReport("1", True, (), 1, 0)
    says = NodeReport("1", True, (), 1, 1, lan_answering=("10.10.0.99",))
    world.lan = {evil: says, str(owner): lost}
    await world.round(leader, ticks=8)
    assert world.machine().owner == owner


async def test_long_agent_errors_do_not_bloat_the_pool_record_or_block_moves() -> None:
    """etcd takes requests of 1.5 MB, and a record holds what all agents say of a pool."""
    gateways = tuple(f"gw-{n}" for n in range(40))
    world, leader = await settled(group(*gateways), WEB, world=World(gateways=gateways))
    for name in gateways:
        world.put(KEYS.observed("node", name, "pool", "web"), NodePoolReport(1, False, True, error="x" * 60_000))
        world.gateways[name].applies_commands = False
    world.submit("move", "web", reason="y" * 15_000)
    await world.round(leader, ticks=4)
    kept = (KEYS.machines_prefix, KEYS.histories_prefix)
    written = [kv.value for kv in world.server.items.values() if kv.key.startswith(kept)]
    assert max(map(len, written)) < 8_000
    assert "AgentError" in {condition.type for condition in world.machine().conditions}


# ---- flapping reports --------------------------------------------------------------------------------------------


async def test_flapping_lan_address_causes_rate_limited_config_writes() -> None:
    """Each change updates the LAN peers of every other gateway."""
    world, leader = await settled()
    to = KEYS.desired("node", "gw-a", "group", "group")
    since = world.server.revision
    for number in range(100):
        world.register_node("gw-b", f"10.10.0.{100 + number}")
        await world.round(leader)
        world.clock.seconds += 0.1
    written = [c for revision, changes in world.server.log for c in changes if revision > since and c.key == to]
    assert 5 < len(written) <= BURST_SIZE + 1
    world.clock.seconds += REFILL_INTERVAL_S
    await world.round(leader)
    assert world.read(to, TunnelConfig).lan_peers == ("10.10.0.199",), "its last word counts in the end"


async def test_epochs_for_a_flapping_standby_are_rate_limited() -> None:
    """The plans of all pools name the standbys that are ready before those that merely answer."""
    gateways = ("gw-a", "gw-b", "gw-c")
    world, leader = await settled(group(*gateways), WEB, world=World(gateways=gateways))
    standby = world.machine().plan[0].target
    taken = len(world.issued_epochs())
    for number in range(100):
        ready = number % 2 == 1
        world.lan = {standby: NodeReport("1", ready, (), 1, 1)}
        await world.round(leader)
        world.clock.seconds += 0.1
    assert 5 < len(world.issued_epochs()) - taken <= 2 * (BURST_SIZE + 1)
    notes = KEYS.spec("Notes", "leader")
    assert world.read(notes, LeaderStatus).restless == (standby,), "whoever reads the store sees it ready"
    assert world.machine().standby != standby
    world.power_cut(str(world.machine().owner))
    world.clock.seconds += REFILL_INTERVAL_S
    await world.round(leader, ticks=2)
    assert world.machine().owner == standby
    assert world.read(notes, LeaderStatus).restless == ()


@pytest.mark.many
async def test_mass_moves_in_one_group_do_not_delay_another_group() -> None:
    """An edge may say that its gateways die in turn, as often as it likes: all of its pools move each time."""
    theirs = replace(group("gw-x", "gw-y", edges=("edge-2",)), name="theirs")
    many = [replace(pool(f"a-{n:03d}", f"198.18.0.{n}/32"), gateway_ref="theirs") for n in range(250)]
    world = World(("gw-a", "gw-b", "gw-x", "gw-y"), ("edge-1", "edge-2"))
    world, leader = await settled(group(), WEB, theirs, *many, world=world)
    owner = world.machine().owner
    world.power_cut("gw-x")
    world.power_cut(str(owner))
    world.run_agents()
    leader.sync()
    await leader.loop.run_pass()
    assert world.machine().state == "FailureDetected", "decided in the first turn"
    waiting = [found for found in leader.loop._backlog if str(found).startswith("pool a-")]
    assert len(waiting) >= 100, "and not after all of theirs"
    await world.round(leader, ticks=2)
    assert {world.machine(spec.name).owner for spec in many} == {"gw-y"}


async def test_standby_that_dies_repeatedly_is_eligible_after_each_return() -> None:
    world, leader = await settled()
    standby = other(world.machine().owner)
    for _ in range(2 * BURST_SIZE):
        world.power_cut(standby)
        await world.round(leader)
        assert world.machine().standby is None
        world.power_on(standby)
        world.clock.seconds += 3.0
        await world.round(leader, ticks=2)
        assert world.machine().standby == standby


# ---- a deletion --------------------------------------------------------------------------------------------------


async def test_unresponsive_gateway_delays_a_deletion_for_a_bounded_time() -> None:
    world, leader = await settled()
    evil = other(world.machine().owner)
    world.gateways[evil].applies_commands = False
    world.put(KEYS.observed("node", evil, "pool", "web"), NodePoolReport(1, True, True))
    leader.offer(group())
    await world.round(leader, ticks=40, step_s=0.5)
    said = {condition.type: condition.message for condition in world.machine().conditions}
    assert said["RemovalPending"].startswith(f"still announced by {evil};")
    await world.round(leader, ticks=160, step_s=0.5)
    assert not world.keys_under("machines"), world.machine()


# ---- invalid records ---------------------------------------------------------------------------------------------

REGISTRATION = b'{"name":"gw-b","role":"node","instance":"i-gw-b","version":"1","public_key":"%s"%s}'
KEY = key_of("gw-b").encode()


@pytest.mark.parametrize(
    ("more", "why"),
    [
        (b',"x":' + b"[" * 1500 + b"]" * 1500, "nested too deeply"),
        (b',"highest_epoch":' + b"9" * 4300, "highest_epoch"),
        (b',"highest_epoch":1000000000', "only edges report an epoch"),
        (b',"lan_address":"gw-b.example"', "is not an IP address"),
        (b',"name":"gw-a"', "its name is 'gw-a', but its key says 'gw-b'"),
        (b',"role":"edge"', "its role is 'edge', but its key says 'node'"),
        (b',"version":"' + b"1" * 100_000 + b'"', "bytes, at most 16384 are allowed"),
    ],
)
async def test_invalid_agent_registration_is_ignored_and_reported(more: bytes, why: str) -> None:
    world, leader = await settled()
    world.server.commit([Put(KEYS.agent("node", "gw-b"), REGISTRATION % (KEY, more))])
    world.submit("drain", "web", reason="a number is taken")
    await world.round(leader, ticks=12)
    assert world.issued_epochs()[-1] < 100
    (problem,) = leader.loop.problems()
    assert problem.startswith(KEYS.agent("node", "gw-b")) and why in problem and len(problem) < 400, problem


async def test_invalid_public_key_is_not_passed_to_other_agents() -> None:
    world, leader = await settled()
    world.server.commit([Put(KEYS.agent("node", "gw-b"), REGISTRATION % (b"no key", b""))])
    await world.round(leader, ticks=4)
    base = world.read(KEYS.desired("edge", "edge-1", "group", "group"), TunnelConfig)
    assert {tunnel.public_key for tunnel in base.tunnels} == {key_of("gw-a"), key_of("gw-b")}


async def test_edge_can_raise_the_epoch_counter_only_by_a_bounded_amount() -> None:
    world, leader = await settled()
    world.put(KEYS.agent("edge", "edge-1"), replace(EDGE, highest_epoch=2 * MAX_EPOCH_LEAD))
    world.submit("move", "web")
    await world.round(leader, ticks=8)
    assert world.issued_epochs()[-1] < 100
    world.put(KEYS.agent("edge", "edge-1"), replace(EDGE, highest_epoch=500))
    world.submit("move", "web")
    await world.round(leader, ticks=8)
    assert world.machine().epoch > 500, "it may be ahead of a store that was put back"


@pytest.mark.parametrize("id_", ["a/b", "", "y"])
async def test_request_whose_id_differs_from_its_key_is_ignored(id_: str) -> None:
    world, leader = await settled()
    before = world.machine()
    world.put(KEYS.request("x"), Request(id_, "drain", "web", reason="r", at_ms=1))
    await world.round(leader, ticks=12)
    assert world.machine() == before
    assert f"its id is {id_!r}, but its key says 'x'" in leader.loop.problems()[0]


async def test_leader_answers_a_flood_of_operator_requests_in_batches() -> None:
    world, leader = await settled()
    asked = [world.submit("hold", f"nobody-{number}") for number in range(500)]
    leader.sync()
    await leader.loop.run_pass()
    assert sum(bool(world.answer(name).answer) for name in asked) == REQUEST_BATCH_SIZE
    await world.round(leader)
    assert all(world.answer(name).answer for name in asked)


async def test_edge_with_an_unreadable_report_does_not_block_a_failover() -> None:
    """Otherwise its missing observations would keep the other edges' pools on a dead gateway."""
    world, leader = await two_edges()
    owner = world.machine().owner
    world.edges["edge-2"].reachable = False
    world.put(KEYS.heartbeat("edge", "edge-2"), {"seq": -1})
    world.server.commit([Put(KEYS.host_report("edge", "edge-2"), b"[" * 100)])
    world.power_cut(str(owner))
    await world.round(leader, ticks=3)
    assert world.edges["edge-1"].routes["web"] == other(owner)
