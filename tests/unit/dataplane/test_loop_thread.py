"""The latency that work in a second thread adds to the daemon's event loop."""

import asyncio
import sys
import threading
import time

import pytest

from dataplane.host.loop_thread import in_side_thread

DEFAULT_SWITCH_INTERVAL_S = 0.005
"""Python's default thread switch interval."""


async def sleep_latency_under_load() -> float:
    """The duration of a 1 ms sleep while another thread computes.

    The lower quartile is used, because other load on the host may inflate the slower samples.
    """

    async def compute(until: float) -> None:
        while time.monotonic() < until:
            sum(range(100))

    work = asyncio.create_task(in_side_thread(compute(time.monotonic() + 0.4)))
    await asyncio.sleep(0.01)
    waits = []
    while not work.done():
        began = time.monotonic()
        await asyncio.sleep(0.001)
        waits.append(time.monotonic() - began)
    return sorted(waits)[len(waits) // 4]


async def test_main_loop_runs_while_the_side_thread_is_blocked() -> None:
    started, released = threading.Event(), threading.Event()

    async def block() -> bool:
        started.set()
        return released.wait(20)

    work = asyncio.create_task(in_side_thread(block()))
    assert await asyncio.to_thread(started.wait, 20)
    released.set()
    assert await work


async def test_side_thread_shortens_the_gil_switch_interval() -> None:
    await in_side_thread(asyncio.sleep(0))
    assert sys.getswitchinterval() <= DEFAULT_SWITCH_INTERVAL_S / 5


@pytest.mark.benchmark
async def test_busy_worker_thread_barely_delays_the_main_loop() -> None:
    waited = await sleep_latency_under_load()
    ours_s = sys.getswitchinterval()
    sys.setswitchinterval(DEFAULT_SWITCH_INTERVAL_S)
    try:
        baseline = await sleep_latency_under_load()
    finally:
        sys.setswitchinterval(ours_s)
    print(f"1 ms sleep beside a busy thread: {waited * 1000:.1f} ms; with Python's default: {baseline * 1000:.1f} ms")
    assert waited < 0.004
    assert waited < baseline / 2
