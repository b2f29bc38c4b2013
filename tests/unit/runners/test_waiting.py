"""The shared waits fail when they should, and say why."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.waiting import eventually, until, until_equal


def test_until_returns_the_first_true_result_or_explains_its_failure():
    assert until(Mock(side_effect=[None, 0, "found"]), interval_s=0) == "found"
    with pytest.raises(AssertionError, match=r"not within 0 s: a leader\nits log"):
        until(bool, "a leader", 0, explain=lambda: "its log")
    with pytest.raises(AssertionError, match=r"'OK'\nlast result: 'OUTAGE'"):
        until_equal(lambda: "OUTAGE", "OK", 0)


async def test_eventually_awaits_its_condition_and_reports_only_its_own_timeout():
    assert await eventually(AsyncMock(side_effect=[None, "found"]), interval_s=0) == "found"
    for condition in (bool, asyncio.Event().wait):
        with pytest.raises(AssertionError, match="not within 0 s: a leader"):
            await eventually(condition, "a leader", 0)
    with pytest.raises(TimeoutError, match="its own"):
        await eventually(Mock(side_effect=TimeoutError("its own")))
