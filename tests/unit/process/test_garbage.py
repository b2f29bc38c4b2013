"""Reference cycles do not outlive their use in a daemon that allocates little."""

import asyncio
import gc
import weakref

import pytest

from orchestrator.process import garbage, process


class Cycle:
    def __init__(self):
        self.own = self


@pytest.fixture(autouse=True)
def restore_collector():
    thresholds = gc.get_threshold()
    yield
    gc.unfreeze()
    gc.set_threshold(*thresholds)


def test_replaced_replica_is_freed_when_the_next_one_starts():
    replica = Cycle()
    process.tune_gc()
    replica = weakref.ref(replica)
    process.tune_gc()
    assert replica() is None


def test_old_cycle_is_freed_without_allocations(monkeypatch):
    async def daemon():
        process.tune_gc()
        cycle, freed = Cycle(), asyncio.Event()
        weakref.finalize(cycle, freed.set)
        gc.collect()
        del cycle
        await asyncio.wait_for(freed.wait(), 20)
        return 0

    monkeypatch.setattr(garbage, "MAX_PAUSE_S", 0.01)
    assert process.run(daemon()) == 0
