"""A service going down and up is in the history and the log, once each."""

from fsm.pool.backend_history import MAX_SERVICE_CHANGES
from orchestrator.status import history_check
from orchestrator.status.history import summaries
from tests.support.leader.model import WEB, group
from tests.unit.leader.status import CHECKED, settled_on_gw_a


async def check_results(world, leader, *results):
    for result in results:
        for gateway in world.gateways.values():
            gateway.service = result
        await world.round(leader, ticks=8)


def service_events(world):
    dump = world.dump()
    assert history_check.violations(history_check.read(dump)) == []
    return [each for each in summaries(dump["machines"]) if each["what"].startswith("service")]


async def test_service_down_and_up_are_recorded_once_across_a_leader_change():
    world, leader = await settled_on_gw_a(CHECKED)
    transitions = world.history()
    await check_results(world, leader, "doubtful", "failing", "unknown", "failing")
    assert [event for event, _ in leader.logged if event.startswith("service")] == ["service down"]
    assert world.history() == transitions, "earlier versions check these against their transition table"
    second = world.leader("orchestrator-2")
    second.offer(group(), CHECKED)
    await check_results(world, second, "failing", "doubtful", "passing")
    down, up = service_events(world)
    assert (down["what"], up["what"]) == ("service down", "service up")
    assert "fails on gw-a" in down["why"] and up["outage_ms"] > 0
    assert [event for event, _ in second.logged if event.startswith("service")] == ["service up"]


async def test_service_history_is_bounded_and_removing_the_check_ends_the_outage():
    world, leader = await settled_on_gw_a(CHECKED)
    await check_results(world, leader, *["failing", "passing"] * MAX_SERVICE_CHANGES, "failing")
    leader.offer(group(), WEB)
    await world.round(leader, ticks=8)
    stories = service_events(world)
    assert len(stories) == MAX_SERVICE_CHANGES and stories[-1]["why"] == "it is no longer checked"
