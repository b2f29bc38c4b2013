"""The timer fires at each probe's deadline, regardless of probes sent in between."""

import asyncio

from dataplane.probe.timer import Timer
from orchestrator.process.clock import BootClock
from tests.support.waiting import eventually

STEP_S = 0.02


async def test_timer_fires_for_each_of_several_overlapping_deadlines() -> None:
    clock = BootClock()
    came: list[float] = []
    due, began = Timer(clock, lambda: came.append(clock.now())), clock.now()
    due.schedule(began + 2 * STEP_S)
    await clock.sleep(STEP_S)
    due.schedule(began + 1.5 * STEP_S)  # its answer is due before that of the first
    await eventually(lambda: len(came) >= 2, "both calls")
    assert len(came) == 2
    assert came[0] - began >= 1.5 * STEP_S and came[1] - began >= 2 * STEP_S
    assert not due._timers, "what came is not kept: a probe asks for years"


async def test_timer_never_fires_early() -> None:
    """uvloop's timers can fire early. An early check would find no missing reply, and would not be repeated."""
    clock = BootClock()
    early: list[float] = []

    def wait_for(moment: float) -> None:
        Timer(clock, lambda: early.append(moment - clock.now())).schedule(moment)

    for step in range(200):
        wait_for(clock.now() + 0.005 + step / 10_000)
    await eventually(lambda: len(early) >= 200, "all calls")
    assert len(early) == 200 and max(early) <= 0


async def test_cancelled_timer_never_fires() -> None:
    came: list[bool] = []
    clock = BootClock()
    due = Timer(clock, lambda: came.append(True))
    due.schedule(clock.now())
    due.schedule(clock.now() + STEP_S)
    due.cancel()
    assert not due._timers, "nor what was cancelled"
    await asyncio.sleep(2 * STEP_S)
    assert came == []
    due.schedule(clock.now())
    await eventually(lambda: came, "the call")
    assert came == [True], "later ones do"
