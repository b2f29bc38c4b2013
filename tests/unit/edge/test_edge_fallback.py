"""Fallback plans: one of several edges executes them only once its owner has been dead for a while without a leader."""

from dataclasses import replace

import pytest

from fsm.fence import AcceptedCommand, FenceState, execute_plans
from fsm.records import Plan
from orchestrator.edge import fallback
from orchestrator.edge.fallback import LEADER_WAIT_S, LeaderWait
from orchestrator.edge.plans import due_plans
from tests.support.agents.edge_pools import DEAD, PREFIX, WELL, armed
from tests.support.agents.edge_world import command, die
from tests.support.agents.fakes import KEYS, MAIL
from tests.support.waiting import eventually

WAITING = command("gw-a", 3, fallback=(Plan("gw-b", 4, 3), Plan("gw-c", 5, 4)))
OWNER = ("gw-a", "ipv4")


def test_wait_starts_again_when_the_owner_returns_or_a_leader_answers():
    answers = []
    wait = LeaderWait(lambda: bool(answers))
    assert (wait.update({OWNER}, 0.0), wait.awaits_leader) == ([], True)
    assert (wait.update((), 2.0), wait.awaits_leader) == ([], False)
    assert wait.update({OWNER}, 2.5) == wait.update({OWNER}, 2.4 + LEADER_WAIT_S) == []
    answers.append("here")
    assert (wait.update({OWNER}, 100.0), wait.awaits_leader) == ([], True)
    answers.clear()
    assert wait.update({OWNER}, 101.0) == []
    assert wait.update({OWNER}, 101.0 + LEADER_WAIT_S) == [OWNER]


@pytest.mark.parametrize(
    ("owner", "unanswered", "due"),
    [(DEAD, [], {}), (DEAD, [OWNER], {"web": 4}), (DEAD, [("gw-a", "ipv6")], {}), (WELL, [OWNER], {})],
)
def test_fallback_is_due_only_for_a_dead_owner_without_an_answer(owner, unanswered, due):
    assert due_plans({"web": AcceptedCommand(WAITING, 1)}, {"gw-a": owner, "gw-b": WELL}, unanswered) == due


def test_rest_of_a_fallback_waits_for_the_leader_too_and_its_epochs_are_reserved():
    state = FenceState({"web": AcceptedCommand(WAITING, 1)})
    after, refused = execute_plans(state, {"web": 4})
    assert not refused and state.reserved_epoch == 5
    assert after.pools["web"].command == replace(WAITING, owner="gw-b", epoch=4, fallback=WAITING.fallback[1:])


async def test_edge_asks_for_the_leader_and_fails_over_once_the_answer_is_gone(world, monkeypatch):
    monkeypatch.setattr(fallback, "LEADER_WAIT_S", 0.0)
    world.link.keys.add(KEYS.leader_answer("edge-1"))
    mail = command("gw-a", 6, MAIL, plan=(Plan("gw-b", 7, 6), Plan("gw-c", 8, 7)))
    async with armed(world, WAITING):
        world.deliver(("mail", mail))
        await world.confirmed(mail, "mail")
        assert not world.agent_report().awaits_leader
        die(world)
        await world.confirmed(command("gw-b", 7, MAIL), "mail")
        assert world.agent_report().awaits_leader and world.kernel.routes_to(PREFIX) == ["bgplb-g0"]
        world.link.keys.remove(KEYS.leader_answer("edge-1"))
        assert (await world.confirmed(command("gw-b", 4))).executed_plan == 4
        await eventually(lambda: not world.agent_report().awaits_leader, "the end of the question")
