"""What is reported to operators and agents about a gateway that is drained, shut down or loses power."""

from dataclasses import replace

import pytest

from fsm.records import NodeReport, StandbyAnswer
from orchestrator.notify.changes import Snapshot, observe
from orchestrator.notify.events import change_event, message
from tests.support.leader.model import KEYS, WEB, World, group, settled
from tests.unit.leader.standbys import fixes, request, service_only_on
from tests.unit.leader.status import CHECKED, conditions, settled_on_gw_a, status


async def switch_off(world, leader, name, *, cleanly):
    world.gateways[name].leaving = cleanly
    await world.round(leader, ticks=6)
    world.power_cut(name)
    world.expire("node", name)
    await world.round(leader, ticks=8)


@pytest.mark.parametrize(("cleanly", "state"), [(True, "shut down"), (False, "dead")])
async def test_lost_gateway_is_one_incident_in_status_doctor_and_message(cleanly, state):
    world, leader = await settled_on_gw_a(replace(CHECKED, label="nextcloud"))
    before = observe(status(world), Snapshot(), 1).snapshot
    await switch_off(world, leader, "gw-a", cleanly=cleanly)
    sent = message(change_event(observe(status(world), before, 2), before, "id", "server", 0))
    assert sent["title"] == f"bgplb DEGRADED: gateway gw-a is {state}; nextcloud moved to gw-b"
    assert sent["message"].splitlines()[1].startswith("  - nextcloud (web): ServiceDegraded")
    (fix,) = fixes(world)
    assert "gw-a" in fix and "service" not in fix


async def test_clean_shutdown_is_remembered_by_the_next_leader_until_the_gateway_is_back():
    world, leader = await settled_on_gw_a(WEB)
    await switch_off(world, leader, "gw-b", cleanly=True)
    leader = world.leader("orchestrator-2")
    leader.offer(group(), WEB)
    await world.round(leader, ticks=8)
    assert status(world)["verdict"]["reason_codes"] == ["GatewayShutDown"]
    world.power_on("gw-b")
    booting = world.gateways["gw-b"]
    booting.path = booting.bird = False
    await world.round(leader, ticks=4)
    assert status(world)["verdict"]["reason_codes"] == ["GatewayNotReady"]
    booting.path = booting.bird = True
    await switch_off(world, leader, "gw-b", cleanly=False)
    assert status(world)["verdict"]["reason_codes"] == ["GatewayDead"]


async def test_gateway_that_shuts_down_keeps_its_connections_until_it_asks_to_end_them():
    async def is_finishing_after(**fields):
        world.lan["gw-a"] = NodeReport("i-gw-a", True, leaving=True, **fields)
        await world.round(leader, ticks=8)
        return world.read(KEYS.desired("node", "gw-a", "standby", "handover"), StandbyAnswer).finishing

    world, leader = await settled_on_gw_a(WEB)
    edge = world.edges["edge-1"]
    edge.connections["web"] = 10
    assert (await is_finishing_after(), world.machine().owner, edge.resets) == (True, "gw-b", 0)
    assert (await is_finishing_after(ends_connections=True), edge.resets) == (False, 10)
    assert any(entry.cause.endswith("10 reset; the gateway shuts down") for entry in world.history())


@pytest.mark.parametrize("goes_down", [True, False])
async def test_udp_follows_the_move_from_a_gateway_that_goes_down(goes_down):
    world, leader = await settled_on_gw_a(WEB)
    world.edges["edge-1"].connections["web"] = 10
    world.lan["gw-a"] = NodeReport("i-gw-a", True, leaving=True, goes_down=goes_down)
    await world.round(leader, ticks=8)
    assert [(each.gateway, each.keeps_udp) for each in world.machine().finishing] == [("gw-a", not goes_down)]


async def test_drain_of_the_only_gateway_is_refused():
    world, leader = await settled(group("gw-a"), WEB, world=World(("gw-a",)))
    answer = await request(world, leader, "gateway-drain", "gw-a")
    assert not answer.accepted and "only gateway" in answer.answer
    assert world.keys_under("spec/GatewayDrain") == []


@pytest.mark.parametrize("obstacle", ["dead", "drained", "held", "no service", "settling"])
async def test_drain_and_shutdown_learn_at_once_whether_a_handover_is_possible(obstacle):
    world, leader = await (service_only_on("gw-a") if obstacle == "no service" else settled_on_gw_a(WEB))
    if obstacle == "dead":
        await switch_off(world, leader, "gw-b", cleanly=False)
    elif obstacle == "settling":
        world.gateways["gw-b"].healthy_since_s = world.clock.now() + 60
    elif words := {"drained": ("gateway-drain", "gw-b"), "held": ("hold", "web")}.get(obstacle):
        await request(world, leader, *words)
    await world.round(leader, ticks=2)
    answer = await request(world, leader, "gateway-drain", "gw-a")
    assert ("cannot finish" in answer.answer) == ("DrainPending" in conditions(world)) == (obstacle != "settling")
    world.gateways["gw-a"].leaving = True
    await world.round(leader, ticks=4)
    handover = world.read(KEYS.desired("node", "gw-a", "standby", "handover"), StandbyAnswer)
    assert bool(handover.missing) == (obstacle not in ("settling", "drained")), (
        "a drained gateway takes over at a shutdown"
    )
