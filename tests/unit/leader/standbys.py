"""Changes what the standbys of a `World` report, and reads the result."""

from dataclasses import replace

from fsm.records import NodeReport, StandbyAnswer
from orchestrator.doctor.members import check_all_hosts
from tests.support.leader.model import KEYS, World, group, other, settled
from tests.unit.leader.status import CHECKED, status


def key(name: str = "gw-b") -> str:
    return KEYS.desired("node", name, "standby", "answer")


async def answer(world, leader, name="gw-b", **fields) -> str:
    world.lan[name] = replace(NodeReport(f"i-{name}", True, standby_query="q1"), **fields)
    await world.round(leader, ticks=4)
    found = world.read(key(name), StandbyAnswer)
    assert found.query == "q1"
    return found.missing


def fixes(world):
    return [finding.cure for finding in check_all_hosts(status(world), 0) if finding.word == "FAIL"]


async def service_only_on(gateway):
    world = World()
    world.gateways[other(gateway)].service = "failing"
    world, leader = await settled(group(), CHECKED, world=world)
    await world.round(leader, ticks=8)
    return world, leader


async def request(world, leader, *words):
    asked = world.submit(*words)
    await world.round(leader, ticks=4)
    return world.answer(asked)
