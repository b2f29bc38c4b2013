"""A leader that compacts a real etcd, which another program may share."""

import asyncio
from contextlib import AsyncExitStack

from orchestrator.leader.compaction import Compactor
from orchestrator.process.clock import BootClock
from orchestrator.store.mirror import Mirror
from tests.support.waiting import eventually

PREFIX, FOREIGN, MIN_REVISIONS = "/bgplb/v1/", "/service/leader", 10


class Site(AsyncExitStack):
    """The keys of a site, and its leader's compactor."""

    def __init__(self, store):
        super().__init__()
        self.store, self.leads, self.reasons = store, True, []

    async def start(self, *, includes_others=False):
        self.mirror = Mirror(self.store, PREFIX, BootClock(), 600)
        self.callback(asyncio.create_task(self.mirror.run()).cancel)
        await self.mirror.ready.wait()
        self.compactor = Compactor(
            store=self.store, prefix=PREFIX, mirror=self.mirror, clock=BootClock(), leads=lambda: self.leads,
            includes_others=includes_others, log=lambda _, reason: self.reasons.append(reason),
        )  # fmt: skip

    async def write(self, count=2 * MIN_REVISIONS):
        return [await self.store.put(f"{PREFIX}heartbeats/orchestrator/a", b"{}") for _ in range(count)][-1]

    async def round(self, count=2 * MIN_REVISIONS):
        """Write, run one round, and return the revision at which it ran."""
        head = await self.write(count)
        await eventually(lambda: self.mirror.revision == head)
        await self.compactor.tick()
        return head

    async def oldest(self):
        revision = 1
        while not await self.store.has_revision(PREFIX, revision):
            revision += 1
        return revision

    async def visit_of_another_program(self):
        """It leaves history, but no key."""
        await self.store.put(FOREIGN, b"a")
        await self.store.delete(FOREIGN)
