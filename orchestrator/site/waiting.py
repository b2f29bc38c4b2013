"""The polling loop of all setup workflows."""

from collections.abc import Awaitable, Callable

from fsm.ports import Clock


async def wait_until[T](
    clock: Clock,
    read: Callable[[], Awaitable[T]],
    is_done: Callable[[T], object],
    timeout_s: float,
    interval_s: float,
    on_retry: Callable[[T], None] = lambda _: None,
) -> T:
    """Call `read` until `is_done` accepts its result or `timeout_s` has passed, and return the last result.

    It reads at least once. A blocking function that runs an event loop of its own needs `asyncio.to_thread`.
    """
    deadline_s = clock.now() + timeout_s
    while not is_done(result := await read()) and clock.now() < deadline_s:
        on_retry(result)
        await clock.sleep(interval_s)
    return result
