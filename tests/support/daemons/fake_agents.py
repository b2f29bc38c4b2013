"""Fake agents on a real etcd: an edge and two gateways for a thousand pools. They can also flood it with writes."""

import asyncio
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice

from fsm.keys import DesiredKey
from fsm.records import AgentRecord, EdgePool, EdgeReport, GatewayObservation, NodePool, NodeReport
from fsm.records.return_routes import gateway_digest
from orchestrator.store.mirror import Mirror
from orchestrator.store.port import MAX_TXN_OPS, Change, Delete, Indeterminate, Op, Put, Store, Unavailable
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.fakes import RealClock, key_of
from tests.support.fake_agents import FakeEdge, FakeGateway

KEYS = Keys()
EDGE = "edge-1"
HEARTBEAT_INTERVAL_S = 0.25


class FakeAgents:
    """Agents whose `run` is a background task. `churn` is the number of pool reports that change per heartbeat."""

    def __init__(self, store: Store, gateways: tuple[str, ...]) -> None:
        self._store, self._clock = store, RealClock()
        self._gateways = {name: FakeGateway(name) for name in gateways}
        self._edge = FakeEdge(EDGE)
        self._commands: dict[str, dict[str, NodePool]] = {name: {} for name in gateways}
        """The gateways' desired state, also while their power is off."""
        self.churn = 0
        self._beats = 0
        self._churned: dict[str, float] = {}
        self.closed: dict[str, tuple[str, ...]] = {}
        self._due: dict[str, None] = {}
        """The pools whose reports may have changed, in order."""
        self._published: dict[str, bytes] = {}
        self._wake = asyncio.Event()
        self._mirror = Mirror(store, f"{KEYS.prefix}desired/", self._clock, 10.0, self._on_changes)

    async def run(self) -> None:
        """Run the agents until cancelled."""
        for name, role in ((EDGE, "edge"), *((gateway, "node") for gateway in self._gateways)):
            record = AgentRecord(name, role, f"i-{name}", "1", key_of(name), "10.10.0.1", incarnation=f"i-{name}@0")
            await self._store.put(KEYS.agent(role, name), encode(record))
        async with asyncio.TaskGroup() as group:
            group.create_task(self._mirror.run())
            group.create_task(self._beat_all())
            group.create_task(self._report_all())

    def _on_changes(self, changes: tuple[Change, ...]) -> None:
        commands: dict[str, tuple[EdgePool, int]] = {}
        for change in changes:
            key = KEYS.parse(change.key) if "/pool/" in change.key else None
            if not isinstance(key, DesiredKey) or key.agent not in (EDGE, *self._gateways):
                continue
            self._due[key.name] = None
            if key.role == "edge":
                self.closed.pop(key.name, None)
                if change.value is None:
                    self._edge.drop(self._edge.routes.keys() - {key.name})
                else:
                    commands[key.name] = decode(change.value, EdgePool, change.key), change.mod_revision
                    self.closed[key.name] = commands[key.name][0].closed
                continue
            order = None if change.value is None else decode(change.value, NodePool, change.key)
            if order is None:
                self._commands[key.agent].pop(key.name, None)
            else:
                self._commands[key.agent][key.name] = order
            if self._gateways[key.agent].powered:
                self._gateways[key.agent].apply_pool(key.name, order)
        self._edge.apply(commands, self._observe(), self._clock.now())
        self._wake.set()

    def owners(self) -> dict[str, str | None]:
        """Where the edge sends each pool."""
        return dict(self._edge.routes)

    async def cut(self, *gateways: str) -> None:
        """Power these gateways off and the others on. The edge reports the change at once."""
        for name, gateway in self._gateways.items():
            if name in gateways:
                gateway.die()
            elif not gateway.powered:
                self._gateways[name] = FakeGateway(name)
                self._gateways[name].apply(self._commands[name])
                self._due |= dict.fromkeys(self._commands[name])
        while not await self._write([self._edge_report()]):
            await asyncio.sleep(0.05)

    def _observe(self) -> dict[str, GatewayObservation]:
        return self._edge.observe(self._gateways.values(), self._clock.now())

    def _edge_report(self) -> Put:
        return Put(KEYS.host_report("edge", EDGE), encode(EdgeReport(f"i-{EDGE}", self._observe(), "up", 0)))

    async def _beat_all(self) -> None:
        while True:
            self._beats += 1
            beat = encode({"seq": self._beats})
            ops: list[Op] = [Put(KEYS.heartbeat("edge", EDGE), beat), self._edge_report()]
            for name in (name for name, gateway in self._gateways.items() if gateway.powered):
                ops.append(Put(KEYS.heartbeat("node", name), beat))
                ops.append(Put(KEYS.host_report("node", name), encode(NodeReport(f"i-{name}", True, (), 1, 1))))
            await self._write(ops)
            names = list(self._edge.routes)
            for number in range(self.churn):
                name = names[(self._beats * self.churn + number) % len(names)]
                self._churned[name], self._due[name] = float(self._beats), None
            self._wake.set()
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)

    def _changed_reports(self, pool: str, seen: Mapping[str, GatewayObservation]) -> Iterator[tuple[str, bytes | None]]:
        """The running agents' changed reports for a pool. None means that a report is deleted."""
        result = self._edge.pool_report(pool, self._gateways.values(), seen)
        if result is not None and pool in self._churned:
            result = replace(result, phases_ms={"babble": self._churned[pool]})
        reports: dict[str, object] = {KEYS.observed("edge", EDGE, "pool", pool): result}
        for name, gateway in self._gateways.items():
            if gateway.powered:
                own = gateway.pool_report(pool)
                if own is not None and (forwards := gateway.commands[pool].forwards):
                    own = replace(own, forwarded=gateway_digest(forwards, (), outbound=False))
                reports[KEYS.observed("node", name, "pool", pool)] = own
        for key, report in reports.items():
            data = None if report is None else encode(report)
            if self._published.get(key) != data:
                yield key, data

    async def _report_all(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._due:
                pools = list(islice(self._due, MAX_TXN_OPS // (1 + len(self._gateways))))
                for pool in pools:
                    del self._due[pool]
                seen = self._observe()
                news = {key: data for pool in pools for key, data in self._changed_reports(pool, seen)}
                ops: list[Op] = [Delete(key) if data is None else Put(key, data) for key, data in news.items()]
                while ops and not await self._write(ops):
                    await asyncio.sleep(0.2)
                self._published |= {key: data for key, data in news.items() if data is not None}
                for key in (key for key, data in news.items() if data is None):
                    self._published.pop(key, None)

    async def _write(self, ops: list[Op]) -> bool:
        """Write to the store, and return whether that succeeded. It may time out on a busy host."""
        try:
            await self._store.txn([], ops)
        except Unavailable, Indeterminate:
            return False
        return True
