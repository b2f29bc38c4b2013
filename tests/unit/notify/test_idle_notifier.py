"""The notifier of an idle site, on virtual time."""

import asyncio
from itertools import pairwise

import pytest

from orchestrator.tasks.idle import Pace
from tests.sim.virtual_time import Process, VirtualClock, VirtualLoop
from tests.unit.notify.notifying_site import NotifyingSite


@pytest.mark.parametrize("interval_s", [10, 60])
def test_it_ticks_rarely_but_pings_in_time_and_wakes_with_the_site(tmp_path, interval_s):
    loop, site, pace, ticks, pings = VirtualLoop(), NotifyingSite(tmp_path), Pace(), [], []
    site.clock = VirtualClock(loop, origin_s=0.0)
    site.configure("monitor", heartbeat_s=interval_s)
    site.start("orch-1")
    notifier = site.running["orch-1"]
    notifier.pace, reload, transport = lambda: pace, notifier._reload, notifier._transport
    notifier._reload = lambda: (ticks.append(loop.now), reload())
    notifier._transport = lambda *batch: pings.append(loop.now) or transport(*batch)
    pace.slow_down()
    loop.spawn(Process("orch-1", None, None), notifier.run())
    loop.run_until(loop.now + 303)
    assert max(later - earlier for earlier, later in pairwise([*pings, loop.now])) <= interval_s
    assert len(ticks) < 60 + 6 * len(pings)
    ticks.clear()
    pace.wake()
    loop.run_until(loop.now + 1)
    assert ticks
    for task in asyncio.all_tasks(loop):
        task.cancel()
    loop.run_until(loop.now + 1)
