"""A service going down and up is in the history and the log, once each."""

from fsm.service_history import CHANGES_KEPT
from orchestrator.status import history_check, view
from orchestrator.status.history import summaries
from tests.leader.model import KEYS, WEB, group
from tests.leader.test_pool_health import CHECKED, together


async def check_results(world, leader, *results):
    for result in results:
        for gateway in world.gateways.values():
            gateway.service = result
        await world.round(leader, ticks=8)


def service_stories(world):
    dump = view.dump(world.server.items, KEYS, revision=1, age_ms=0, history=200)
    assert history_check.violations(history_check.read(dump)) == []
    return [each for each in summaries(dump["machines"]) if each["what"].startswith("service")]


async def test_down_and_up_are_recorded_once_also_across_a_change_of_the_leader():
    world, leader = await together(CHECKED)
    transitions = world.history()
    await check_results(world, leader, "doubtful", "failing", "unknown", "failing")
    assert [event for event, _ in leader.said if event.startswith("service")] == ["service down"]
    assert world.history() == transitions, "earlier versions check these against their transition table"
    second = world.leader("orchestrator-2")
    second.offer(group(), CHECKED)
    await check_results(world, second, "failing", "doubtful", "passing")
    down, up = service_stories(world)
    assert (down["what"], up["what"]) == ("service down", "service up")
    assert "fails on gw-a" in down["why"] and up["outage_ms"] > 0
    assert [event for event, _ in second.said if event.startswith("service")] == ["service up"]


async def test_the_history_is_bounded_and_a_removed_check_ends_the_outage():
    world, leader = await together(CHECKED)
    await check_results(world, leader, *["failing", "passing"] * CHANGES_KEPT, "failing")
    leader.offer(group(), WEB)
    await world.round(leader, ticks=8)
    stories = service_stories(world)
    assert len(stories) == CHANGES_KEPT and stories[-1]["why"] == "it is no longer checked"
