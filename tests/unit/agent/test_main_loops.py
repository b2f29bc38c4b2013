"""What a daemon shows the watchdog as progress, on virtual time."""

import asyncio
from itertools import pairwise
from math import inf

import pytest
from structlog.testing import capture_logs

from dataplane.watchdog.waits import may_wait
from dataplane.watchdog.watchdog import DAEMON_LIMIT_S
from orchestrator.process.progress import show_progress
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import Periodic
from orchestrator.tasks.tasks import wait_for_event
from tests.sim.virtual_time import Process, VirtualClock, VirtualLoop


def is_killed(*functions):
    loop, process, shown = VirtualLoop(), Process("daemon", None, None), []
    clock = VirtualClock(loop, origin_s=0)
    loop.spawn(process, show_progress(clock, lambda: shown.append(loop.now)))
    for function in functions:
        loop.spawn(process, function(clock))
    loop.run_until(loop.now + 600)
    for task in asyncio.all_tasks(loop):
        task.cancel()
    loop.run_until(loop.now + 1)
    return max(after - before for before, after in pairwise([*shown, loop.now])) >= DAEMON_LIMIT_S


def timing_out(timeout_s, allowed_s=0, **options):
    async def run(_clock):
        while True:
            with may_wait(allowed_s):
                await wait_for_event(asyncio.Event(), timeout_s)

    return main_loop(**options)(run)


@main_loop()
async def resting(clock):
    async for _ in Periodic(clock, 200):
        pass


@main_loop()
async def stuck(clock):
    async for _ in Periodic(clock, 1):
        await asyncio.Event().wait()


async def finished(clock):
    await main_loop()(clock.sleep)(5)
    await asyncio.Event().wait()


def test_loops_that_rest_time_out_or_have_ended_are_not_hung():
    assert not is_killed(resting, finished, timing_out(15), timing_out(14), timing_out(60, allowed_s=60))


def test_an_allowance_covers_only_its_time_its_task_and_its_block():
    @main_loop()
    async def stuck_afterwards(clock):
        with may_wait(inf):
            await clock.sleep(100)
        await clock.sleep(40)

    assert is_killed(timing_out(100, allowed_s=60))
    assert is_killed(timing_out(100, allowed_s=inf), stuck_afterwards)


def test_one_stuck_loop_is_a_hang_and_is_logged_once():
    with capture_logs() as lines:
        assert is_killed(resting, timing_out(1), stuck)
    ((where,),) = (line["waits_in"] for line in lines)
    assert [each.split(":")[0] for each in where.split(" > ")] == ["stuck", "Event.wait"]


@pytest.mark.parametrize(("counter", "expected"), [(lambda _: 0, True), (lambda clock: int(clock.now()), False)])
def test_a_loop_with_a_counter_must_advance_it(counter, expected):
    assert is_killed(timing_out(1, counter=counter)) is expected
