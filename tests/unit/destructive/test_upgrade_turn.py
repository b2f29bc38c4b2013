"""A step of `bgplb upgrade` begins only in this host's turn, and after the site has been no worse for a while."""

from contextlib import nullcontext

import pytest

from orchestrator.client.errors import ExitCode
from orchestrator.site.join.access import KEYS
from orchestrator.site.upgrade.turn import Turn
from orchestrator.status.turns import Answer, SiteState, Unfinished
from tests.support.cli.fakes import NOON_MS
from tests.unit.destructive.host import refused


def state(faults="", off="", unfinished=(), **fields):
    site = SiteState(frozenset(faults), off=frozenset(off), **fields)
    return Answer("", f"{faults} is down" if faults else "", site=site, unfinished=unfinished)


OK, QUEUED, UNKNOWN = state(), Answer("", "b is being upgraded", is_queued=True), Answer("", "no leader")


@pytest.fixture
async def wait(host):
    """Return how long a wait takes if the answers begin at the given seconds."""

    async def wait(answers, **harm):
        async def ask():
            return answers[max(at_s for at_s in answers if at_s <= host.clock.now() - began_s)]

        turn._ask, began_s = ask, host.clock.now()
        await turn.wait(20, **harm)
        return host.clock.now() - began_s

    turn = Turn(host.env, None, KEYS, "node", "a", host.root / "socket")
    turn._renewals.cancel()
    wait.turn = turn
    return wait


@pytest.mark.parametrize(
    ("answers", "waited_s"),
    [
        ({0: OK}, 3),
        ({0: Answer("")}, 3),
        ({0: QUEUED, 10: OK}, 12.5),
        ({0: OK, 2: UNKNOWN, 4: OK}, 6.5),
        ({0: state("x")}, 15),
        ({0: state("x"), 5: OK}, 5),
        ({0: state("x"), 5: UNKNOWN, 6: state("x")}, 21),
    ],
)
async def test_the_first_step_waits_for_a_steady_site_and_gives_faults_time_to_end(wait, answers, waited_s):
    assert await wait(answers) == waited_s


@pytest.mark.parametrize(
    ("after", "obstacle"),
    [
        (state("xy", "o"), None),
        (state("x"), None),
        (state("xz"), "worse than before: xz is down"),
        (state("x", "op"), "optional service"),
        (UNKNOWN, "no leader"),
    ],
)
async def test_a_later_step_tolerates_only_the_faults_from_before_the_first(host, wait, after, obstacle):
    await wait({0: state("xy", "o")})
    assert await wait({0: UNKNOWN, 1: state("x")}) == 3.5
    began_s = host.clock.now()
    with refused(ExitCode.TIMED_OUT, f"{obstacle}.*run this again") if obstacle else nullcontext():
        await wait({0: after})
    assert host.clock.now() - began_s == (20 if obstacle else 3)


@pytest.mark.parametrize(("faults", "left_ms", "stops"), [("xy", 1, True), ("xy", 0, False), ("x", 1, False)])
async def test_the_damage_of_an_unfinished_upgrade_is_no_old_fault(wait, faults, left_ms, stops):
    answer = state(faults, unfinished=(Unfinished(NOON_MS + left_ms, frozenset("x"), "b"),))
    with refused(ExitCode.TIMED_OUT, "upgrade of b: xy is down.*nothing was restarted") if stops else nullcontext():
        await wait({0: answer})


@pytest.mark.parametrize("step", [{}, {"interrupts": True}, {"hands_over": True}])
@pytest.mark.parametrize(
    ("site", "harmful", "text"),
    [({"needed": "b is down"}, "interrupts", "interrupt traffic"), ({"unprotected": True}, "hands_over", "break conn")],
)
async def test_a_step_waits_while_it_would_stop_traffic_or_break_connections(wait, step, site, harmful, text):
    wait.turn.begin_step()
    with refused(ExitCode.TIMED_OUT, text) if harmful in step else nullcontext():
        await wait({0: state(**site)}, **step)
    assert wait.turn._is_unverified is False  # the site has recovered from the step before


@pytest.mark.parametrize(
    ("has_begun", "fields", "second", "waited_s", "shown"),
    [
        (False, {"is_queued": True}, "c: 1", 37, 2),
        (False, {"is_queued": True}, "b: 2: 2", 22, 1),
        (False, {"yields": True}, "c: 1", 37, 2),
        (False, {"yields": True}, "b: 2", 20, 1),
        (False, {}, "c: 1", 20, 2),
        (True, {"is_queued": True}, "c: 1", 37, 2),
        (True, {"yields": True}, "c: 1", 20, 2),
    ],
)
async def test_only_a_queue_that_moves_extends_the_wait(host, wait, has_begun, fields, second, waited_s, shown):
    if has_begun:
        await wait({0: OK})
    began_s = host.clock.now()
    with refused(ExitCode.TIMED_OUT, "gave up"):
        await wait({0: OK, 2: Answer("", "b: 1", **fields), 17: Answer("", second, **fields)})
    assert (host.clock.now() - began_s, len(host.reports)) == (waited_s, shown)


async def test_the_operator_hears_of_old_faults_once_and_not_of_a_restarts_short_gap(host, wait):
    await wait({0: UNKNOWN, 1: state("x")})
    await wait({0: UNKNOWN, 10.5: state("x")})
    await wait({0: QUEUED, 1: state("x")})
    assert host.reports == ["waiting: no leader", "going on although x is down", "waiting: b is being upgraded"]
