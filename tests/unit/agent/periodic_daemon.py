"""A daemon's clock and pace, for the tests of periodic work."""

import asyncio

import pytest

from orchestrator.tasks.idle import Pace
from orchestrator.tasks.periodic import Periodic
from tests.sim.virtual_time import Process, VirtualClock, VirtualLoop


class Daemon:
    def __init__(self):
        self.loop, self.process, self.pace = VirtualLoop(), Process("daemon", None, None), Pace()
        self.loop.now = 0.0
        self.clock = VirtualClock(self.loop, origin_s=1234.567)

    def start(self, interval_s, idle_s=0.0, takes_s=0.0, event=None, **options):
        """Start a job, and return the growing list of the times at which it runs."""
        times, job = [], Periodic(self.clock, interval_s, self.pace, idle_s, **options)

        async def run():
            while True:
                times.append(round(self.loop.now, 3))
                await self.clock.sleep(takes_s)
                if await job.wait(event):
                    event.clear()

        self.loop.spawn(self.process, run())
        return times


@pytest.fixture
def daemon():
    made = Daemon()
    yield made
    for task in asyncio.all_tasks(made.loop):
        task.cancel()
    made.loop.run_until(made.loop.now + 1)
