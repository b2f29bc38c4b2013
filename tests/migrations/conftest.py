"""A real orchestrator on an in-memory store, in virtual time."""

import asyncio

import pytest
import structlog

from fsm.records import AgentRecord
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import orchestrator
from orchestrator.leader.transactions import TransactionWriter
from orchestrator.process.process import VERSION
from orchestrator.store.identity.generation import StoreIdentity
from orchestrator.store.port import Put
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd

KEYS = Keys()


class ControlPlane:
    def __init__(self):
        self.clock = VirtualClock()
        self.server = FakeEtcd(self.clock)
        self.task = None

    async def start(self, store=None):
        """Kill the orchestrator if there is one, and start another."""
        await self.kill()
        store, identity = store or self.server.client(), StoreIdentity(KEYS, KEYS.meta)
        config = OrchestratorConfig.model_validate({"name": "orch-1", "etcd": {"endpoints": ["http://127.0.0.1:1"]}})
        self.lives = orchestrator.ReplicaSupervisor(
            lambda: orchestrator.Replica(config, store, self.clock, "i-1", TransactionWriter(store, KEYS), identity)
        )
        self.task = asyncio.create_task(self.lives.run())

    async def run(self, seconds):
        for _ in range(4 * seconds):
            self.lives.current.loop.wake()  # its idle timer runs in real time
            await self.clock.advance(0.25)
        assert not self.task.done(), self.task.exception()

    async def kill(self):
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)

    def register(self, role, name, version=VERSION):
        self.server.commit([Put(KEYS.agent(role, name), encode(AgentRecord(name, role, "i", version)))])

    def durable(self):
        """The keys that have no lease, with their revisions."""
        return {key: kv for key, kv in self.server.items.items() if not kv.lease}


@pytest.fixture
async def plane(monkeypatch):
    monkeypatch.setattr("orchestrator.daemons.replica.tune_gc", lambda: None)
    made = ControlPlane()
    with structlog.testing.capture_logs():
        yield made
        await made.kill()
    await made.server.close()
