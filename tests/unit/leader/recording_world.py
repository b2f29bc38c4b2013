"""A `World` whose leader records outages."""

import pytest

from fsm.health.uptime import DAY_MS
from orchestrator.leader.gaps import GapRecorder
from orchestrator.status import history_check
from orchestrator.status.history import summaries, with_outages
from orchestrator.store.identity.generation import Meta
from tests.support.leader.model import KEYS, WEB, Replica, World, group


class RecordingWorld(World):
    """A server that is both orchestrator and edge, with a wall clock that can be stepped."""

    def __init__(self, *gateways, spec=WEB):
        super().__init__(gateways)
        self.specs, self.step_ms, self.live = (group(*gateways), spec), 100 * DAY_MS, True
        self.put(KEYS.meta, Meta("first"))
        self.start()

    def wall_ms(self):
        return int(self.clock.now() * 1000) + self.step_ms

    def new_replica(self, name, boot_id):
        replica = Replica(self, name)
        recorder = GapRecorder(
            name=name,
            boot_id=boot_id,
            store=replica.store,
            keys=KEYS,
            cache=replica.cache,
            clock=self.clock,
            wall_ms=self.wall_ms,
            stored=self.server.items.get,
            term=lambda: replica.create_revision,
            guard=replica._guard,
            is_live=lambda: self.live,
            on_live=lambda: None,
        )
        replica.loop._coverage, replica.loop._reconciler.wall_ms = recorder.coverage, self.wall_ms
        replica.offer(*self.specs)
        return replica, recorder

    def start(self, boot_id="first", name="edge-1"):
        self.replica, self.recorder = self.new_replica(name, boot_id)
        self.elect(self.replica)

    async def run(self, seconds):
        for _ in range(seconds * 2):
            await self.round(self.replica)
            await self.recorder.tick()
            self.clock.seconds += 0.5

    async def cut(self, seconds):
        for name in self.gateways:
            self.power_cut(name)
        await self.run(seconds)

    async def heal(self):
        for name in self.gateways:
            self.power_on(name)
        await self.run(4)

    def dump(self):
        dump = super().dump(now_ms=self.wall_ms())
        assert history_check.violations(history_check.read(dump)) == []
        return dump

    def outages(self):
        return [(x["pool"], x["code"], round(x["duration_ms"] / 1000)) for x in self.dump().get("outages", ())]

    def history_summaries(self):
        return with_outages(summaries(self.dump()["machines"]), self.dump()["outages"])

    def down_and_unobserved_s(self):
        (row,) = self.dump()["availability"]
        return pytest.approx((row["down_ms"] / 1000, row["unobserved_ms"] / 1000), abs=0.6)
