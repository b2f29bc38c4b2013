"""OK means "as it was set up": a standby that a pool never had is a note, and one that it lost is a fault."""

from dataclasses import replace

import pytest

from fsm.health.gateway import GatewayView
from fsm.health.standby import record_redundancy
from fsm.records import LeaderStatus
from fsm.records.forwarding import NO_CHECK, Forward
from fsm.types import Health
from orchestrator.doctor.members import check_all_hosts
from orchestrator.expose.progress import outcome
from orchestrator.status.verdict import displayed_states
from tests.support.leader.model import KEYS, WEB, World, group, other, settled
from tests.unit.leader.standbys import answer, fixes, request, service_only_on
from tests.unit.leader.status import CHECKED, conditions, moves, settled_on_gw_a, status


def status_level(world):
    return status(world)["verdict"]["word"]


async def test_single_gateway_status_is_ok_with_a_note():
    world, _ = await settled(group("gw-a"), WEB, world=World(("gw-a",)))
    found = status(world)["verdict"]
    assert (found["word"], found["notes"]) == ("OK", ["gw-a is the only gateway, so there is no standby"])
    assert conditions(world) == {"SingleGateway"} and fixes(world) == []


async def test_status_is_degraded_with_one_gateway_if_the_manifest_requires_two_standbys():
    world, _ = await settled(replace(group("gw-a"), standbys=2), WEB, world=World(("gw-a",)))
    assert status_level(world) == "DEGRADED"


async def test_status_is_degraded_until_a_dead_standby_gateway_is_removed():
    world, leader = await settled_on_gw_a(WEB)
    world.power_cut("gw-b")
    await world.round(leader, ticks=8)
    assert status(world)["verdict"]["text"].startswith("gateway gw-b is dead; 1 of 1 pools served.")
    assert "bgplb gateway remove gw-b" in fixes(world)[0]
    assert not (await request(world, leader, "accept", "web")).accepted
    leader.offer(group("gw-a"), WEB)
    await world.round(leader, ticks=8)
    assert status_level(world) == "OK"


async def test_status_names_a_drained_standby_gateway_as_the_cause():
    world, leader = await settled_on_gw_a(WEB)
    await request(world, leader, "gateway-drain", "gw-b")
    assert status(world)["verdict"]["cause"] == "gateway gw-b is drained"


@pytest.mark.parametrize("gateway", ["gw-a", "gw-b"])
async def test_pool_goes_to_the_only_gateway_running_its_service_and_status_is_ok(gateway):
    world = World()
    for each in world.gateways.values():
        each.service = "unknown"
    world, leader = await settled(group(), CHECKED, world=world)
    world.gateways[gateway].service, world.gateways[other(gateway)].service = "passing", "failing"
    await world.round(leader, ticks=12)
    found = status(world)["verdict"]
    assert world.state() == ("ActiveHealthy", gateway)
    assert (found["word"], conditions(world), fixes(world)) == ("OK", {"ServiceAbsent"}, [])
    assert f"the health check fails on {other(gateway)}" in found["notes"][0]
    exposed = outcome(status(world), CHECKED)
    assert (exposed.state, exposed.reasons) == ("served", ()) and other(gateway) in exposed.absent


async def test_losing_the_only_gateway_with_the_service_is_an_outage_until_it_returns():
    world, leader = await service_only_on("gw-a")
    world.power_cut("gw-a")
    await world.round(leader, ticks=12)
    found = status(world)["verdict"]
    assert (found["word"], found["cause"]) == ("OUTAGE", "gateway gw-a is dead")
    world.power_on("gw-a")
    await world.round(leader, ticks=40)
    assert (world.state(), status_level(world)) == (("ActiveHealthy", "gw-a"), "OK")


async def test_status_puts_a_dead_service_before_unrelated_faults():
    world, leader = await settled_on_gw_a(CHECKED)
    world.power_cut("gw-b")
    world.gateways["gw-a"].service = "failing"
    await world.round(leader, ticks=8)
    world.put(KEYS.spec("Notes", "leader"), LeaderStatus(("mail.yaml: unknown field",)))
    found = status(world)
    assert found["verdict"]["text"].startswith("the service of web is down; 0 of 1 pools served")
    assert (found["pools"][0]["state"], displayed_states(found)) == ("ActiveHealthy", {"web": "ServiceDown"})
    assert fixes(world)[0].startswith("start the service")


async def test_service_loss_on_a_standby_degrades_status_across_restarts_until_acknowledged():
    world, leader = await settled_on_gw_a(CHECKED)
    for result in ("failing", "unknown", "failing"):  # the agent restarts in between
        world.gateways["gw-b"].service = result
        await world.round(leader, ticks=4)
        assert status_level(world) == "DEGRADED"
    leader = world.leader("orchestrator-2")
    leader.offer(group(), CHECKED)
    await world.round(leader, ticks=8)
    found = status(world)["verdict"]
    assert [reason.split(": ")[1] for reason in found["reasons"]] == ["ServiceDegraded", "NoStandby"]
    assert "bgplb pool accept web" in found["notes"][0]
    assert (await request(world, leader, "accept", "web")).answer == "pool web no longer expects its service on gw-b"
    assert (status_level(world), conditions(world)) == ("OK", {"ServiceAbsent"})
    for result in ("passing", "failing"):
        world.gateways["gw-b"].service = result
        await world.round(leader, ticks=4)
    assert status_level(world) == "DEGRADED", "it had come back"


async def test_pool_accept_request_is_refused_while_the_service_fails_on_all_gateways():
    world, leader = await settled_on_gw_a(CHECKED)
    for gateway in world.gateways.values():
        gateway.service = "failing"
    assert not (await request(world, leader, "accept", "web")).accepted
    assert world.machine().service_passed_on == ("gw-a", "gw-b")


@pytest.mark.parametrize(("change", "expected"), [({"port": 8443}, "OK"), ({"path": "/healthz"}, "DEGRADED")])
async def test_gateways_expected_to_pass_a_health_check_are_reset_only_by_a_new_check_target(change, expected):
    world, leader = await settled_on_gw_a(CHECKED)
    world.gateways["gw-b"].service = "failing"
    leader.offer(group(), replace(CHECKED, health_check=replace(CHECKED.health_check, **change)))
    await world.round(leader, ticks=8)
    assert status_level(world) == expected


async def test_service_loss_on_a_standby_degrades_status_with_an_older_releases_pool_record():
    world, _ = await settled_on_gw_a(CHECKED)
    world.put(KEYS.machine("pool", "web"), replace(world.machine(), service_id="", service_passed_on=()))
    world.gateways["gw-b"].service = "failing"
    assert status_level(world) == "DEGRADED"


async def test_deleted_kubernetes_node_raises_no_standby_until_the_operator_accepts_the_loss():
    world, leader = await settled(replace(group(), pods=()), WEB)
    leader.offer(replace(group(world.state()[1]), pods=()), WEB)
    await world.round(leader, ticks=8)
    assert conditions(world) == {"NoStandby"}
    assert (await request(world, leader, "accept", "web")).accepted
    assert conditions(world) == {"SingleGateway"}


@pytest.mark.parametrize("owner_recovers", [True, False])
async def test_pool_owner_gets_a_grace_period_after_an_mtu_fault_on_all_gateways(owner_recovers):
    world, leader = await settled_on_gw_a(WEB)
    before = moves(world)
    for gateway in world.gateways.values():
        gateway.passes_large_packets = False
    await world.round(leader, ticks=8)
    (mtu,) = (finding for finding in check_all_hosts(status(world), 0) if finding.part == "mtu")
    assert "at its minimum" in mtu.cure and "1340 bytes" in mtu.cure
    world.gateways["gw-b"].passes_large_packets = True
    await world.round(leader, ticks=6)
    world.gateways["gw-a"].passes_large_packets = owner_recovers
    await world.round(leader, ticks=40)
    assert moves(world) == (before if owner_recovers else [*before, "gw-a -> gw-b"])


async def test_disabled_health_check_records_no_gateway_as_running_the_service():
    forward = Forward("192.0.2.10", "tcp", 80, 80, "", 80, check=NO_CHECK)
    world, _ = await settled_on_gw_a(WEB)
    passing = {name: GatewayView(name, Health.HEALTHY, True, service="passing") for name in world.gateways}
    assert (
        record_redundancy(world.machine(), replace(WEB, forwards=(forward,)), group(), passing).service_passed_on == ()
    )


async def test_standby_readiness_query_ignores_a_service_that_never_ran_on_the_gateway():
    world, leader = await service_only_on("gw-a")
    assert await answer(world, leader) == ""
