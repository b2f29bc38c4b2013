"""Waits in real time. Each raises AssertionError at its limit, and lets the exceptions of its condition through.

`what` names the awaited state. `explain` is called only on failure, and its result is added to the message.
"""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

Probe = Callable[[], Any]


def _failure(what: str, within_s: float, explain: Probe) -> AssertionError:
    return AssertionError(f"not within {within_s:g} s: {what}\n{explain()}".rstrip())


def until(
    condition: Probe,
    what: str = "the condition",
    within_s: float = 30,
    interval_s: float = 0.05,
    *,
    explain: Probe = str,
    backoff: float = 3,
) -> Any:
    """Return the first true result. Pauses last at least `backoff` times as long as a poll, to leave others the CPU."""
    end_s = time.monotonic() + within_s
    while True:
        began_s = time.monotonic()
        if result := condition():
            return result
        if (now_s := time.monotonic()) >= end_s:
            raise _failure(what, within_s, explain)
        time.sleep(max(interval_s, backoff * (now_s - began_s)))


def seconds_until(condition: Probe, within_s: float, interval_s: float = 0.25, *, explain: Probe = str) -> float:
    """Measure how long the condition takes to hold. A slow poll does not lengthen the pauses."""
    began_s = time.monotonic()
    until(condition, within_s=within_s, interval_s=interval_s, explain=explain, backoff=0)
    return time.monotonic() - began_s


def until_equal(read: Probe, expected: object, within_s: float = 90) -> None:
    found = None

    def matches() -> bool:
        nonlocal found
        return (found := read()) == expected

    until(matches, repr(expected), within_s, 0.2, explain=lambda: f"last result: {found!r}", backoff=0)


def throughout(seconds: float, interval_s: float) -> Iterator[None]:
    """Repeat a loop's body for this long, to assert that something stays true."""
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        yield
        time.sleep(interval_s)


async def eventually(
    condition: Probe,
    what: str = "the condition",
    within_s: float = 20,
    interval_s: float = 0.005,
    *,
    explain: Probe = str,
) -> Any:
    """Return the first true result of a function or coroutine function. The limit also ends a poll that hangs."""
    try:
        async with asyncio.timeout(within_s) as limit:
            while not (result := await polled if inspect.iscoroutine(polled := condition()) else polled):
                await asyncio.sleep(interval_s)
    except TimeoutError as error:
        if limit.expired():
            raise _failure(what, within_s, explain) from error
        raise
    return result
