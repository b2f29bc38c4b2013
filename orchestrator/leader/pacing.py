"""Decides when the leader's loop runs, and keeps long work from delaying heartbeats and failovers."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sized
from dataclasses import dataclass, field

from fsm.keys import MachineId
from fsm.ports import Clock
from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import Job, StoreCache
from orchestrator.tasks.idle import Pace
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic
from orchestrator.tasks.tasks import let_others_run, wait_for_event

ALL_WORK = frozenset({Job.CONFIG, Job.REQUESTS, Job.ALL_POOLS})
RESYNC = frozenset({Job.CONFIG, Job.REQUESTS, Job.PERIODIC})
"""Like ALL_WORK, but pools that have changed go first."""


@dataclass(slots=True)
class WorkSet:
    """The pools and the other jobs that are due."""

    pools: set[MachineId] = field(default_factory=set)
    jobs: set[Job] = field(default_factory=set)

    def add(self, items: Iterable[MachineId | Job]) -> None:
        for item in items:
            if isinstance(item, Job):
                self.jobs.add(item)
            else:
                self.pools.add(item)

    def take(self) -> WorkSet:
        """Remove and return all work."""
        taken, self.pools, self.jobs = WorkSet(self.pools, self.jobs), set(), set()
        return taken


TICK_S = 0.2
"""The interval at which a loop without work checks heartbeat ages and deadlines. Each lease renewal needs a tick."""
RETRY_S = 0.05
"""The delay after a failed commit. An incoming change cuts it short."""
POOLS_PER_PERIOD = 2000
"""Above this many pools the reconcile period grows in proportion, to keep its share of CPU time constant."""
SLOW_PASS_S, SLOW_PAUSE_FACTOR = 0.02, 4
"""A CONFIG job that takes longer than SLOW_PASS_S is not repeated for SLOW_PAUSE_FACTOR times its duration."""
DECODED_PER_YIELD = 200
"""Records decoded before yielding to the event loop, mainly for heartbeats: a few milliseconds of work."""
MAX_SYNC_DECODES = 2000
"""Records that a follower decodes for a query that cannot wait: few enough not to miss a heartbeat."""


class Pacer:
    """Holds the `work` for the next pass and starts that pass. `backlog` has the pools that earlier passes left."""

    def __init__(self, clock: Clock, cache: StoreCache, backlog: Sized, period_s: float) -> None:
        self._clock, self._cache, self._backlog, self._period_s = clock, cache, backlog, period_s
        self.work, self.pace = WorkSet(), Pace()
        self.progress = 0
        """A counter for the liveness check. It advances within a pass too, because a long one can outlast the lease."""
        self._wake = asyncio.Event()
        self._resync_due_s = self._config_due_s = 0.0
        self._deferred_before = 0

    @property
    def idle(self) -> bool:
        return not (self.work.pools or self.work.jobs or self._backlog)

    def schedule(self, items: Collection[MachineId | Job]) -> None:
        """Add `items` to the work, and start a pass if there are any."""
        if items:
            self.work.add(items)
            self._wake.set()

    async def wait_for_pass(self) -> None:
        """Wait for work or the next tick. Once per period, make everything due whether it has changed or not."""
        await Periodic(self._clock, TICK_S, self.pace, IDLE_TICK_S).wait(self._wake)
        self._wake.clear()
        self.progress += 1
        if (now := self._clock.now()) >= self._resync_due_s:
            self.work.add(RESYNC)
            self._resync_due_s = now + self._period_s * max(1, len(self._cache.pools) / POOLS_PER_PERIOD)

    async def wait_for_retry(self) -> None:
        """Pause after a failed pass."""
        if not await wait_for_event(self._wake, RETRY_S):
            self._wake.set()

    def continue_if_busy(self) -> None:
        """Start the next pass at once if this one left work, other than a postponed CONFIG job."""
        postponed = {Job.CONFIG} if self._clock.now() < self._config_due_s else set()
        if self._backlog or self.work.pools or self.work.jobs - postponed:
            self._wake.set()

    def run_config_job(self, job: Callable[[], list[Batch]], now: float) -> list[Batch]:
        """Return the writes of `job`, or postpone it if its last run was slow."""
        if now < self._config_due_s:
            self.work.jobs.add(Job.CONFIG)
            return []
        batches = job()
        took_s = self._clock.now() - now
        self._config_due_s = now + (1 + SLOW_PAUSE_FACTOR) * took_s if took_s > SLOW_PASS_S else 0.0
        return batches

    async def let_others_run(self) -> None:
        """Yield to the event loop in the middle of long work."""
        self.progress += 1
        await let_others_run(self._clock)

    def decode_some(self) -> None:
        """Decode up to MAX_SYNC_DECODES of the watch events that were deferred while this replica was a follower."""
        self.work.add(self._cache.catch_up(self._clock.now(), MAX_SYNC_DECODES))

    async def decode_all(self) -> None:
        """Decode all deferred watch events, letting other tasks run in between."""
        while self._cache.has_deferred:
            self.work.add(self._cache.catch_up(self._clock.now(), DECODED_PER_YIELD))
            await self.let_others_run()

    async def decode_after_burst(self) -> None:
        """Decode a follower's deferred events once a burst of them is over, so that it can take over quickly."""
        before, self._deferred_before = self._deferred_before, self._cache.deferred
        burst_ended = self._cache.deferred == before
        if burst_ended and before > MAX_SYNC_DECODES:
            await self.decode_all()
