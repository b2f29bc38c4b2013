"""An orchestrator and real agents on a fake network."""

import asyncio
from contextlib import AsyncExitStack
from ipaddress import ip_network
from pathlib import Path

from dataplane.netlink.events import RouteChange
from fsm.records import AgentRecord, HistoryEntry, PoolRecord
from orchestrator.agent.store_session import StoreSession
from orchestrator.edge.controller import EdgePoolController
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.store.schema.records import decode
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import Registration
from tests.support.agents.edge_world import EdgeWorld
from tests.support.agents.fakes import KEYS, WEB, RealClock, key_of
from tests.support.agents.node_world import NodeWorld
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.support.waiting import eventually

DEVICES = {"gw-a": "bgplb-g0", "gw-b": "bgplb-g1"}


class Network:
    """All daemons, and the power state of each gateway."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.clock = folder, RealClock()
        self.server = FakeEtcd(self.clock)
        for name in ("edge", *DEVICES):
            (folder / name).mkdir()
        self.edge = EdgeWorld(folder / "edge")
        self.edge.make_link = lambda agent: self._link(agent, "edge", "edge-1")
        self.nodes: dict[str, NodeWorld] = {}
        self._powered: dict[str, AsyncExitStack] = {}
        self._clients: list[FakeStore] = []

    def client(self) -> FakeStore:
        """A store client that `store_reachable` can disconnect."""
        self._clients.append(self.server.client())
        return self._clients[-1]

    def store_reachable(self, reachable: bool) -> None:
        for client in self._clients:
            client.reachable = reachable

    def _link(self, agent: EdgePoolController | GatewayPoolController, role: str, name: str) -> StoreSession:
        store = self.client()
        session = LeaseSession(store, self.clock, 3000, 1000, lambda: agent.progress)
        beat = HeartbeatWriter(store, KEYS.heartbeat(role, name), self.clock, 250, session, lambda: agent.progress)
        record = AgentRecord(name, role, f"i-{name}", "1", key_of(name), "10.10.0.11")
        registration = Registration(
            store=store, keys=KEYS, clock=self.clock, session=session, role=role, name=name,
            describe=lambda: record, log=lambda event, **fields: None,
        )  # fmt: skip
        return StoreSession(
            store=store, keys=KEYS, clock=self.clock, lease=session, heartbeat=beat, registration=registration,
            role=role, name=name, on_desired=agent.runtime.on_desired,
        )  # fmt: skip

    async def power_on(self, name: str) -> None:
        """Boot a gateway with an empty kernel and tmpfs, and its previous disk."""
        node = self.nodes[name] = NodeWorld(self.folder / name, name=name)
        node.make_link = lambda agent: self._link(agent, "node", name)
        stack = self._powered[name] = AsyncExitStack()
        await stack.enter_async_context(node.running())

    async def power_cut(self, name: str) -> None:
        await self._powered.pop(name).aclose()

    async def play(self) -> None:
        """Simulate the network and the BIRDs until cancelled."""
        while True:
            known = {tunnel.name for tunnel in self.edge.agent.state.base.tunnels}
            for name in known & DEVICES.keys():
                self.edge.reply(name, name in self._powered)
                self.edge.session(name, name in self._powered)
            self._announce(WEB[0])
            await asyncio.sleep(0.01)

    def _announce(self, prefix: str) -> None:
        speakers = [name for name in self._powered if self._announces(name, prefix)]
        events, device = self.edge.agent.route_events, DEVICES[min(speakers)] if speakers else None
        before = events.routes.get(prefix)
        if (before.device if before else None) == device:
            return
        change = RouteChange(prefix, 10177, device is not None, device, None)
        events.routes.pop(prefix, None)
        if device is not None:
            events.routes[prefix] = change
        events._on_route(change)

    def _announces(self, name: str, prefix: str) -> bool:
        wanted = self.nodes[name].applier.announced
        return any(p.announced and ip_network(prefix) in p.prefixes for p in wanted.pools) if wanted else False

    def record(self) -> PoolRecord | None:
        kv = self.server.items.get(KEYS.machine("pool", "web"))
        return None if kv is None else decode(kv.value, PoolRecord, kv.key)

    def history(self) -> list[HistoryEntry]:
        prefix = KEYS.history_prefix("pool", "web")
        found = [kv for key, kv in sorted(self.server.items.items()) if key.startswith(prefix)]
        return [decode(kv.value, HistoryEntry, kv.key) for kv in found]

    def settled_on(self, *names: str) -> bool:
        """The pool is stable on one of these, according to the leader, the edge's kernel and the gateways."""
        record = self.record()
        if record is None or record.state != "ActiveHealthy" or record.owner not in names:
            return False
        speakers = {name for name in self._powered if self._announces(name, WEB[0])}
        there = self.edge.kernel.routes_to(WEB[0]) == [DEVICES[record.owner]]
        return there and self.edge.senders(WEB[0]) == {record.owner} and speakers == {record.owner}

    async def settle(self, *names: str) -> str:
        await eventually(lambda: self.settled_on(*names), f"settled on {names}", within_s=20.0)
        record = self.record()
        assert record is not None
        assert record.owner is not None
        return record.owner
