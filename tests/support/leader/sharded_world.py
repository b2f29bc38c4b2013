"""A `World` with a spread pool."""

from orchestrator.notify.changes import Snapshot, observe
from orchestrator.notify.events import change_event
from orchestrator.status import view
from orchestrator.status.verdict import with_verdict
from tests.support.leader.model import KEYS, World, group

GATEWAYS = ("gw-a", "gw-b", "gw-c")
MACHINES = ("web", "web.1", "web.2")


class ShardedWorld(World):
    def __init__(self):
        super().__init__(GATEWAYS)
        self.replica = self.leader()
        self.put(KEYS.leader, {"name": self.replica.name})

    async def settle(self, *specs):
        if specs:
            self.replica.offer(group(*GATEWAYS), *specs)
        await self.round(self.replica, ticks=12)
        self.replica.sync()
        return self

    async def request(self, *words):
        name = self.submit(*words)
        await self.settle()
        return self.answer(name)

    def owners(self):
        return [self.machine(name).owner for name in MACHINES]

    def status(self):
        cache = self.replica.cache
        return with_verdict(view.status(self.server.items, KEYS, cache, now_s=self.clock.now(), revision=0, age_ms=0))

    def snapshot(self):
        return observe(self.status(), Snapshot(), 0).snapshot

    def event(self, before):
        return change_event(observe(self.status(), before, 0), before, "id", "orch-1", 0)

    async def lose_shard(self, name):
        await self.request("hold", "web")
        self.power_cut(self.machine(name).owner)
        await self.settle()
