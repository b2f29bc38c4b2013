"""The daemons' clock on the daemons' event loop."""

import asyncio

from orchestrator.process.clock import BootClock


async def test_clock_sleep_is_never_shorter_than_requested() -> None:
    """uvloop's timers can fire a millisecond early, and the caller would then find nothing due."""
    clock = BootClock()

    async def slept(seconds: float) -> float:
        began = clock.now()
        await clock.sleep(seconds)
        return clock.now() - began - seconds

    over = await asyncio.gather(*(slept(0.005 + step / 10_000) for step in range(200)))
    assert min(over) >= 0


async def test_zero_sleep_yields_to_the_event_loop() -> None:
    others: list[str] = []
    asyncio.get_running_loop().call_soon(others.append, "turn")
    await BootClock().sleep(0)
    assert others == ["turn"]
