"""When a daemon collects reference cycles, on virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from orchestrator.process import garbage


@pytest.mark.parametrize(
    ("cpu_s", "elapsed_s", "pause_s"), [(0.02, 0.02, 600), (0.02, 0.5, 600), (0.25, 0.25, 5000), (10, 10, 86400)]
)
async def test_only_the_cpu_time_of_a_collection_puts_off_the_next(monkeypatch, cpu_s, elapsed_s, pause_s):
    pauses, runs = [], []

    async def sleep(seconds):
        pauses.append(seconds)
        if runs:
            raise asyncio.CancelledError

    monkeypatch.setattr(garbage, "gc", SimpleNamespace(collect=lambda: runs.append(True)))
    with pytest.raises(asyncio.CancelledError):
        await garbage.collect_garbage(
            SimpleNamespace(sleep=sleep, now=lambda: elapsed_s * len(runs)), lambda: cpu_s * len(runs)
        )
    assert pauses == [600, pause_s]
