"""The leader uses no agent that is too old, opens no filtered port on one, and the status says what to do."""

from dataclasses import replace

import pytest

from fsm.records import AgentRecord, EdgePool, Identity
from fsm.records.address_lists import ListRef
from fsm.records.forwarding import PortMapping
from orchestrator.doctor.finding import Severity
from orchestrator.doctor.members import check_all_hosts
from orchestrator.migrations.releases import WAYS_OUT
from orchestrator.status import view
from orchestrator.status.verdict import with_verdict
from orchestrator.store.port import Delete
from tests.support.agents.fakes import key_of
from tests.support.leader.model import KEYS, WEB, World, group, other, settled

TOO_OLD, SUPPORTED = "0.6.0.dev0+s6949556ce5", "0.7.0.dev0+s52fa1e70f9"
OPEN = PortMapping("", "tcp", 80, 80, "192.0.2.1")
FILTERS = {
    "sources": ("203.0.113.0/24",),
    "deny": ("203.0.113.0/24",),
    "allow_lists": (ListRef("friends", "ab" * 12, 1),),
    "deny_lists": (ListRef("spam", "ab" * 12, 1),),
}


def run_version(world, role, name, version):
    record = world.read(key := KEYS.agent(role, name), AgentRecord) or AgentRecord(name, role, "i", "", key_of(name))
    world.put(key, replace(record, version=version))


def status_of(world, leader):
    now_s = world.clock.now()
    return with_verdict(view.status(world.server.items, KEYS, leader.cache, now_s=now_s, revision=1, age_ms=0))


def filtered_pool(field="sources"):
    return replace(WEB, port_mappings=(OPEN, replace(OPEN, port=22, end_port=22, **{field: FILTERS[field]})))


def commanded_ports(world, edge="edge-1"):
    return [each.port for each in world.read(KEYS.desired("edge", edge, "pool", "web"), EdgePool).port_mappings]


async def test_a_pool_leaves_an_old_gateway_and_returns_to_it_in_no_way_until_it_is_upgraded():
    world, leader = await settled()
    old = world.machine().owner
    run_version(world, "node", old, TOO_OLD)
    await world.round(leader, ticks=8)
    assert (world.state(), world.machine().plan) == (("ActiveHealthy", other(old)), ())

    request = world.submit("move", "web", old)
    await world.round(leader)
    assert world.answer(request).answer == f"{old} is not ready: its release is too old"
    world.power_cut(other(old))
    await world.round(leader, ticks=40)
    assert world.machine().owner != old

    run_version(world, "node", old, SUPPORTED)
    await world.round(leader, ticks=8)
    assert world.state() == ("ActiveHealthy", old)


async def test_a_pool_stays_where_it_is_if_all_gateways_are_old():
    world, leader = await settled()
    before = world.state(), len(world.history())
    for name in world.gateways:
        run_version(world, "node", name, TOO_OLD)
    await world.round(leader, ticks=40)
    assert world.state() == before[0]
    assert {each.to_state for each in world.history()[before[1] :]} <= {"ActiveHealthy"}


async def test_an_old_gateway_stays_refused_while_only_its_agent_is_down():
    world, leader = await settled()
    run_version(world, "node", old := other(world.machine().owner), TOO_OLD)
    await world.round(leader)
    world.gateways[old].agent = False
    world.expire("node", old)
    await world.round(heir := world.heir(group(), WEB), ticks=8)
    assert world.machine().plan == ()
    (gateway,) = (each for each in status_of(world, heir)["gateways"] if each["name"] == old)
    assert "UnsupportedRelease" in gateway["not_ready_codes"]


async def test_independent_edges_get_no_reserve_plan_for_an_old_gateway():
    edges = ("edge-1", "edge-2")
    world = World(gateways=("gw-a", "gw-b", "gw-c"), edges=edges)
    run_version(world, "node", "gw-c", TOO_OLD)
    await settled(group("gw-a", "gw-b", "gw-c", edges=edges, decided_by="edges"), WEB, world=world)
    record = world.machine()
    assert {plan.target for plan in (*record.plan, *record.reserve)} == {"gw-a", "gw-b"}


@pytest.mark.parametrize("field", FILTERS)
async def test_an_old_edge_gets_no_filtered_port_until_it_is_upgraded(field):
    world, leader = await settled(group(), filtered_pool(field))
    for version, ports in ((SUPPORTED, [80, 22]), (TOO_OLD, [80]), (SUPPORTED, [80, 22])):
        run_version(world, "edge", "edge-1", version)
        await world.round(leader, ticks=2)
        assert commanded_ports(world) == ports


@pytest.mark.parametrize(("last_seen", "ports"), [(None, [80]), ("", [80]), (TOO_OLD, [80]), (SUPPORTED, [80, 22])])
async def test_an_edge_that_is_off_finds_a_filtered_port_only_if_it_is_known_to_be_supported(last_seen, ports):
    """No leader before 0.8 recorded a version. An edge reads its commands before the leader sees it return."""
    edges = ("edge-1", "edge-2")
    world = World(edges=edges)
    world.edges["edge-2"].reachable = False
    world.server.commit([Delete(KEYS.agent("edge", "edge-2"))])
    _, leader = await settled(both := group(edges=edges, decided_by="edges"), WEB, world=world)
    if last_seen is not None:
        identity = Identity("edge", "edge-2", key_of("edge-2"), version=last_seen)
        world.put(KEYS.spec("Identity", "edge.edge-2"), identity)
    leader.offer(both, filtered_pool())
    await world.round(leader, ticks=8)
    assert (commanded_ports(world), commanded_ports(world, "edge-2")) == ([80, 22], ports)
    commands = (change for _, changes in world.server.log for change in changes if "/edge-2/pool/" in change.key)
    assert any(b"203.0.113.0/24" in each.value for each in commands) == (22 in ports)


async def test_an_old_edge_has_no_say_in_a_gateways_health():
    world, leader = await settled()
    before = world.state()
    run_version(world, "edge", "edge-1", TOO_OLD)
    await world.round(leader)
    world.power_cut(before[1])
    await world.round(leader, ticks=8)
    assert world.state() == before


@pytest.mark.parametrize(("role", "name"), [("node", "gw-b"), ("edge", "edge-1"), ("orchestrator", "second")])
@pytest.mark.parametrize("version", ["0.1.0.dev0", "0.1.0.dev0+s46d126067d", TOO_OLD])
async def test_status_and_doctor_name_the_old_daemon_and_the_ways_out(role, name, version):
    world, leader = await settled()
    world.put(KEYS.leader, {"name": leader.name})
    run_version(world, role, name, version)
    await world.round(leader, ticks=8)
    status = status_of(world, leader)
    verdict = status["verdict"]
    assert (verdict["word"], [each["code"] for each in verdict["incidents"]]) == ("DEGRADED", ["UnsupportedRelease"])
    assert all(text in verdict["reasons"][0] for text in (name, version, "to 0.7.0 first", "--all-at-once"))
    assert [each.cure for each in check_all_hosts(status, 0) if each.word == Severity.FAIL] == [WAYS_OUT]
