"""Waits for the first of several asyncio tasks, or for an event with a timeout."""

import asyncio
from collections.abc import Coroutine, Mapping

from fsm.ports import Clock

TURNS_PER_REQUEST = 10


async def let_others_run(clock: Clock) -> None:
    """Pause long work for as many turns of the event loop as a request to etcd needs, such as a heartbeat.

    With a single turn, each step of that request would wait for another slice of the work.
    """
    for _ in range(TURNS_PER_REQUEST):
        await clock.sleep(0)


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait until `event` is set, and return False on a timeout. Unlike `asyncio.wait_for`, this starts no task."""
    try:
        async with asyncio.timeout(timeout_s):
            return await event.wait()
    except TimeoutError:
        return False


async def run_until_first_exit(coroutines: Mapping[str, Coroutine[None, None, object]]) -> None:
    """Run the coroutines as named tasks until one ends, then cancel the rest. Propagates that task's exception."""
    tasks = [asyncio.create_task(coroutine, name=name) for name, coroutine in coroutines.items()]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            if task.done():
                task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
