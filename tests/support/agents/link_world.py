"""Several agents' store sessions on one fake etcd, in virtual time."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from fsm.records import AgentRecord, EdgeReport
from orchestrator.agent.store_session import StoreSession
from orchestrator.store.identity.generation import StoreIdentity
from orchestrator.store.port import Change
from orchestrator.store.schema.records import RecordError, decode
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import NameTaken, Registration
from tests.support.agents.fakes import KEYS
from tests.support.etcd.clocks import VirtualClock
from tests.support.etcd.fake import FakeEtcd, FakeStore

AGENT = KEYS.agent("edge", "edge-1")
OBSERVED = KEYS.host_report("edge", "edge-1")
DESIRED = KEYS.desired("edge", "edge-1", "group", "group")


@dataclass
class RunningSession:
    """A running store session, with its recorded input and output."""

    store: FakeStore
    session: LeaseSession
    link: StoreSession
    task: asyncio.Task[None]
    delivered: list[Change] = field(default_factory=list)
    logged: list[str] = field(default_factory=list)

    def report(self, value: object | None) -> None:
        self.link.reports.set(OBSERVED, value)


class SessionWorld:
    """A store and its clock."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.server = FakeEtcd(self.clock)
        self.turns = 0
        self.links: list[RunningSession] = []
        self.certificate_ends_ms = 0

    def progress(self) -> int:
        self.turns += 1
        return self.turns

    def start(
        self, instance: str = "i-1", store: FakeStore | None = None, recollection: StoreIdentity | None = None
    ) -> RunningSession:
        store = store or self.server.client()
        delivered: list[Change] = []
        logged: list[str] = []
        session = LeaseSession(store, self.clock, 3000, 1000, self.progress)
        beat = HeartbeatWriter(store, KEYS.heartbeat("edge", "edge-1"), self.clock, 250, session, self.progress)

        def log(event: str, **_fields: Any) -> None:
            logged.append(event)

        record = AgentRecord("edge-1", "edge", instance, "1", "key")
        registration = Registration(
            store=store, keys=KEYS, clock=self.clock, session=session, role="edge", name="edge-1",
            describe=lambda: replace(record, certificate_ends_ms=self.certificate_ends_ms), log=log,
            store_identity=recollection,
        )  # fmt: skip
        link = StoreSession(
            store=store, keys=KEYS, clock=self.clock, lease=session, heartbeat=beat, registration=registration,
            role="edge", name="edge-1", on_desired=delivered.extend,
        )  # fmt: skip
        linked = RunningSession(store, session, link, asyncio.create_task(link.run()), delivered, logged)
        self.links.append(linked)
        return linked

    async def stop(self, linked: RunningSession) -> None:
        linked.task.cancel()
        with suppress(asyncio.CancelledError, ExceptionGroup, NameTaken, RecordError):
            await linked.task

    def observed(self) -> EdgeReport | None:
        kv = self.server.items.get(OBSERVED)
        return None if kv is None else decode(kv.value, EdgeReport, OBSERVED)
