"""A test that hangs is ended, on the daemons' event loop too."""

import asyncio

import pytest


@pytest.mark.timeout(0.5)
@pytest.mark.xfail(raises=SystemExit, strict=True, reason="hangs, and is to be ended")
async def test_timeout_ends_a_hanging_async_test() -> None:
    async with asyncio.timeout(10):
        await asyncio.Event().wait()
