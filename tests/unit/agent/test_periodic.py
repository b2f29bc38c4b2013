"""The runner of periodic work, on virtual time."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from fsm.hold_down import HoldDown
from orchestrator.store.identity.generation import SAVE_INTERVAL_S, StoreIdentity
from orchestrator.tasks.idle import IDLE_REREAD_S
from orchestrator.tasks.periodic import ObservedClock, Periodic
from tests.sim.virtual_time import ProcessState
from tests.support.leader.model import KEYS
from tests.unit.agent.periodic_daemon import daemon

__all__ = ["daemon"]


def test_an_idle_daemon_soon_notices_that_its_disk_works_again_and_then_rests(daemon):
    identity = StoreIdentity(KEYS, "", save=(save := AsyncMock(return_value="disk full")))
    identity.observe_revision(1)
    daemon.pace.slow_down()
    store = SimpleNamespace(get=AsyncMock(return_value=None))
    daemon.loop.spawn(daemon.process, identity.maintain(store, daemon.clock, daemon.pace))
    daemon.loop.run_until(IDLE_REREAD_S + 1)
    assert identity.save_error
    save.return_value = ""
    daemon.loop.run_until(daemon.loop.now + SAVE_INTERVAL_S)
    assert not identity.save_error
    identity.observe_revision(2)
    daemon.loop.run_until(daemon.loop.now + IDLE_REREAD_S / 3)
    assert save.await_count == 2


def test_jobs_that_started_apart_share_their_wake_ups(daemon):
    jobs = []
    for interval_s in (0.5, 1.0, 1.5, 1.0, 3.0):
        daemon.loop.run_until(daemon.loop.now + 0.37)
        jobs.append(daemon.start(interval_s, takes_s=0.01))
    daemon.loop.run_until(13)
    settled = [[at for at in times if 6 < at <= 12] for times in jobs]
    assert [len(times) for times in settled] == [12, 6, 4, 6, 2]
    assert len(set().union(*settled)) == 12


@pytest.mark.parametrize("takes_s", [0, 0.3, 0.6, 0.99, 2.7])
def test_a_pause_lasts_between_half_an_interval_and_a_whole_one(daemon, takes_s):
    daemon.loop.run_until(0.9)
    times = daemon.start(1.0, takes_s=takes_s)
    daemon.loop.run_until(30)
    pauses = [later - earlier - takes_s for earlier, later in pairwise(times)]
    assert 0.499 <= min(pauses) <= max(pauses) <= 1.003


@pytest.mark.parametrize("has_event", [False, True])
def test_an_idle_job_runs_rarely_and_resumes_as_soon_as_the_site_wakes(daemon, has_event):
    daemon.pace.slow_down()
    times = daemon.start(1.0, idle_s=6.0, event=asyncio.Event() if has_event else None)
    daemon.loop.run_until(14.2)
    daemon.pace.wake()
    daemon.loop.run_until(16.5)
    assert times == [0, 6, 12, 14.2, 15, 16]


def test_a_background_job_stays_out_of_the_failover_that_wakes_the_site(daemon):
    daemon.pace.slow_down()
    times = daemon.start(1.0, idle_s=6.0, background=True)
    daemon.loop.run_until(14.2)
    daemon.pace.wake()
    daemon.loop.run_until(16.5)
    assert times == [0, 6, 12, 15.2, 16]


@pytest.mark.parametrize("idle_s", [0.0, 0.75, 6.0])
def test_an_event_ends_any_pause(daemon, idle_s):
    daemon.pace.slow_down()
    times = daemon.start(0.5, idle_s, event=(event := asyncio.Event()))
    daemon.loop.run_until(0.1)
    event.set()
    daemon.loop.run_until(0.2)
    assert times == [0, 0.1]


def test_a_stall_ends_idle_mode_and_causes_no_burst(daemon):
    daemon.pace.slow_down()
    times = daemon.start(1.0, idle_s=3.0)
    daemon.loop.run_until(4)
    daemon.process.state = ProcessState.FROZEN
    daemon.loop.run_until(34.2)
    daemon.loop.thaw(daemon.process)
    daemon.loop.run_until(36.5)
    assert times == [0, 3, 34.2, 35, 36]


def test_a_hold_down_does_not_expire_in_a_stall(daemon):
    clock, timer = ObservedClock(daemon.clock), HoldDown()
    daemon.loop.spawn(daemon.process, clock.run())
    timer.track(["gone"], clock.now())
    daemon.loop.run_until(3.1)
    daemon.process.state = ProcessState.FROZEN
    daemon.loop.run_until(103)
    assert timer.lasted(30, clock.now()) == [], "even before the clock's own task has resumed"
    daemon.loop.thaw(daemon.process)
    daemon.loop.run_until(128)
    assert timer.lasted(30, clock.now()) == []
    daemon.loop.run_until(130)
    assert timer.lasted(30, clock.now()) == ["gone"]


def test_each_stall_counts_for_at_most_a_tick_and_a_second(daemon):
    clock = ObservedClock(daemon.clock)
    daemon.loop.spawn(daemon.process, clock.run())
    for frozen_at, thawed_at in ((3.1, 30), (33.1, 60)):
        daemon.loop.run_until(frozen_at)
        daemon.process.state = ProcessState.FROZEN
        daemon.loop.run_until(thawed_at)
        daemon.loop.thaw(daemon.process)
    assert daemon.clock.now() - clock.now() == pytest.approx(2 * (27 - 1.75), abs=0.01)


@pytest.mark.parametrize(("options", "expected"), [({}, [0.1, 0.6, 1.1]), ({"at_once": False}, [0.6, 1.1])])
def test_a_loop_needs_neither_a_start_time_nor_an_idle_interval(daemon, options, expected):
    times = []

    async def run():
        async for _ in Periodic(ObservedClock(daemon.clock), 0.5, daemon.pace, **options):
            times.append(round(daemon.loop.now, 3))

    daemon.pace.slow_down()
    daemon.loop.run_until(0.1)
    daemon.loop.spawn(daemon.process, run())
    daemon.loop.run_until(1.2)
    assert times == expected


@pytest.mark.parametrize(("idle_s", "next_at"), [(6.0, 6.5), (1.0, 7)])
def test_waking_does_not_repeat_a_job_that_has_just_run(daemon, idle_s, next_at):
    daemon.pace.slow_down()
    times = daemon.start(1.0, idle_s)
    daemon.loop.run_until(6.1)
    daemon.pace.wake()
    daemon.loop.run_until(9)
    assert times[times.index(6) + 1] == next_at


def test_a_main_loop_keeps_its_idle_tick_until_the_next_one(daemon):
    daemon.pace.slow_down()
    times = daemon.start(0.25, 0.75, event=asyncio.Event())
    daemon.loop.run_until(1)
    daemon.pace.wake()
    daemon.loop.run_until(1.8)
    assert times == [0, 0.75, 1.5, 1.75]


@pytest.mark.parametrize(("now", "interval_s", "pause_s"), [(0.999, 1, 1.001), (0.5, 1, 0.5), (0.5, 0, 0)])
async def test_the_pause_after_an_early_timer_at_half_time_and_without_an_interval(now, interval_s, pause_s):
    pauses = []

    async def sleep(seconds):
        pauses.append(seconds)

    await Periodic(SimpleNamespace(now=lambda: now, started_s=0, sleep=sleep), interval_s).wait()
    assert pauses == [pytest.approx(pause_s)]
