"""Replicas that run the real leader loop on a fake store, and fake agents that communicate only through it.

Nothing runs by itself: `World.round` runs each agent and replica once, `World.tick` passes time. A replica's mirror
is the server's log, fed to it in one go before each pass, so that tests are deterministic.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from fsm.records import (
    TUNNEL_KNOWN,
    AgentRecord,
    EdgeGatewaySpec,
    EdgePool,
    EdgeReport,
    EdgeSpec,
    GatewayObservation,
    HistoryEntry,
    NodePool,
    NodeReport,
    PathFault,
    PoolRecord,
    PoolSpec,
    Precondition,
    Request,
    TunnelConfig,
)
from fsm.records.finishing import KEEPS_CONNECTIONS
from orchestrator.agent.groups import GroupConfigs
from orchestrator.leader.loop import LeaderLoop
from orchestrator.leader.pacing import ALL_WORK
from orchestrator.leader.transactions import TransactionWriter
from orchestrator.manifests.loader import Intent
from orchestrator.status import fsm_dump
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Change, CreatedAt, Delete, DeletePrefix, Guard, Op, Put
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.fakes import key_of
from tests.support.etcd.fake import FakeEtcd, FakeStore
from tests.support.fake_agents import SETTLE_S, FakeEdge, FakeGateway

KEYS = Keys()
STALE_S = 1.0


class ManualClock:
    """A clock that advances only when the test moves it."""

    def __init__(self) -> None:
        self.seconds = 1000.0

    def now(self) -> float:
        return self.seconds

    async def sleep(self, seconds: float) -> None:
        assert seconds == 0, "nothing in these tests may wait"


def group(*gateways: str, edges: tuple[str, ...] = ("edge-1",), **fields: Any) -> EdgeGatewaySpec:
    """An edge gateway as a manifest gives it: without slots."""
    specs = tuple(EdgeSpec(name, f"203.0.113.{n}", 64512) for n, name in enumerate(edges, 1))
    return EdgeGatewaySpec("group", specs, gateways or ("gw-a", "gw-b"), 64513, **fields)


def pool(name: str, prefix: str, **fields: Any) -> PoolSpec:
    fields.setdefault("hiding_ports", tuple(each.label for each in fields.get("forwards", ())))
    return PoolSpec(name, "192.0.2.0/24", (prefix,), "group", **fields)


WEB = pool("web", "192.0.2.0/26")
MAIL = pool("mail", "192.0.2.64/26")


class Replica:
    """One orchestrator's loop. `create_revision` is what it believes its leader key was created at."""

    def __init__(self, world: World, name: str, store: FakeStore | None = None) -> None:
        self.world, self.name = world, name
        self.store = store or world.server.client()
        self.leading, self.create_revision, self.seen = False, 0, 0
        self.logged: list[tuple[str, dict[str, Any]]] = []
        self.silent_since_s: float | None = None
        """The time since which this replica's mirror has received nothing."""
        self.cache = StoreCache(KEYS, STALE_S)
        self.loop = LeaderLoop(
            name=name,
            keys=KEYS,
            clock=world.clock,
            wall_ms=lambda: int(world.clock.now() * 1000),
            cache=self.cache,
            writer=TransactionWriter(self.store, KEYS),
            leads=lambda: self.leading,
            term=lambda: self.create_revision,
            guard=self._guard,
            mirror_age_s=lambda now: 0.0 if self.silent_since_s is None else now - self.silent_since_s,
            log=lambda event, **fields: self.logged.append((event, fields)),
        )

    def _guard(self) -> Guard:
        return CreatedAt(KEYS.leader, self.create_revision or -1)

    def sync(self) -> None:
        """Deliver the changes that the mirror would have seen by now."""
        for revision, changes in self.world.server.since(self.seen):
            self.seen = revision
            self.loop.on_changes(changes)

    def reconcile_all(self) -> None:
        """Make the next pass cover all objects, changed or not."""
        self.loop._housekeeping._tunnel_inputs = None
        self.loop.pacer.schedule(ALL_WORK)

    async def run_pass(self) -> bool:
        self.sync()
        self.reconcile_all()
        return await self.loop.run_pass()

    def offer(self, *specs: PoolSpec | EdgeGatewaySpec) -> None:
        """Set the contents of the manifest folder."""
        pools = tuple(s for s in specs if isinstance(s, PoolSpec))
        groups = tuple(s for s in specs if isinstance(s, EdgeGatewaySpec))
        self.loop.intent.submit(Intent(pools, groups))


@dataclass
class Gateway(FakeGateway):
    """A gateway. `tunnels`: how many its agent knows of, by the store or by its disk."""

    tunnels: int = 0


@dataclass
class Edge(FakeEdge):
    """A fake edge and its state in the store."""

    reachable: bool = True
    applies_commands: bool = True
    """If false, its agent sends heartbeats and observations but ignores commands."""
    autonomous: bool = False
    """It carries out plans by itself, whether the store is there or not."""
    maps_ports: bool = False
    """It confirms port mappings, which an older agent does not."""
    faults: tuple[PathFault, ...] = ()


class World:
    """The store, its agents and its replicas."""

    capabilities: tuple[str, ...] = ()
    """What the gateways' agents announce when they register."""

    def __init__(
        self,
        gateways: tuple[str, ...] = ("gw-a", "gw-b"),
        edges: tuple[str, ...] = ("edge-1",),
        clock: Any = None,
    ) -> None:
        self.clock = clock or ManualClock()
        self.server = FakeEtcd(self.clock)
        self.gateways = {name: Gateway(name, healthy_since_s=self.clock.now() - SETTLE_S) for name in gateways}
        self.edges = {name: Edge(name) for name in edges}
        self.lan: dict[str, NodeReport] = {}
        """What gateways report instead, by name."""
        self._beats = 0
        self._requests = 0
        for name in gateways:
            self.register_node(name)
        for name in edges:
            self.put(KEYS.agent("edge", name), AgentRecord(name, "edge", f"i-{name}", "1", key_of(name)))
            self.declare("edge", name, KEEPS_CONNECTIONS)

    # ---- the store -------------------------------------------------------------------------------------------------

    def put(self, key: str, value: object) -> None:
        """Write unless it is there already, as agents do."""
        data, before = encode(value), self.server.items.get(key)
        if before is None or before.value != data:
            self.server.commit([Put(key, data)])

    def keys_under(self, prefix: str = "") -> list[str]:
        return self.server.below(KEYS.prefix + prefix)

    def leftovers(self, pool: str = "web") -> list[str]:
        """Keys of a deleted pool other than its history and tombstone."""
        return [
            key
            for key in self.keys_under()
            if f"/{pool}" in key and "/history/" not in key and "/DeletedPool/" not in key
        ]

    def read(self, key: str, type_: type[Any]) -> Any:
        kv = self.server.items.get(key)
        return None if kv is None else decode(kv.value, type_, key)

    def machine(self, name: str = "web") -> PoolRecord:
        record = self.read(KEYS.machine("pool", name), PoolRecord)
        assert isinstance(record, PoolRecord), f"no machine {name}; there are {self.keys_under('machines')}"
        return record

    def state(self, name: str = "web") -> tuple[str, str | None]:
        record = self.machine(name)
        return record.state, record.owner

    def history(self, name: str = "web") -> list[HistoryEntry]:
        return [self.read(key, HistoryEntry) for key in self.server.below(KEYS.history_prefix("pool", name))]

    def dump(self, history: int = 200, **options: Any) -> dict[str, Any]:
        return fsm_dump.dump(self.server.items, KEYS, revision=1, age_ms=0, history=history, **options)

    def issued_epochs(self) -> list[int]:
        """Every value that the counter ever had, in order."""
        log, counter = (change for _, changes in self.server.log for change in changes), KEYS.epoch_counter
        return [int(c.value) for c in log if c.key == counter and c.value is not None]

    # ---- leadership ------------------------------------------------------------------------------------------------

    def elect(self, replica: Replica) -> Replica:
        """Give this replica the leader key without notifying the previous leader."""
        ops: list[Op] = [Delete(KEYS.leader)] if KEYS.leader in self.server.items else []
        if ops:
            self.server.commit(ops)
        self.server.commit([Put(KEYS.leader, replica.name.encode())])
        replica.leading = True
        replica.create_revision = self.server.items[KEYS.leader].create_revision
        return replica

    def leader(self, name: str = "orchestrator-1", store: FakeStore | None = None) -> Replica:
        """A new replica that leads at once."""
        return self.elect(Replica(self, name, store))

    def heir(self, *specs: PoolSpec | EdgeGatewaySpec) -> Replica:
        """A second replica that leads at once, with these manifests in its folder."""
        heir = self.leader("orchestrator-2")
        heir.offer(*specs)
        return heir

    # ---- requests --------------------------------------------------------------------------------------------------

    def submit(self, verb: str, subject: str, target: str | None = None, reason: str = "", by: str = "") -> str:
        """Submit a request as the CLI does, and return its ID."""
        self._requests += 1
        name = f"request-{self._requests}"
        at_ms = int(self.clock.now() * 1000) + self._requests
        self.put(KEYS.request(name), Request(name, verb, subject, target, reason, by, at_ms=at_ms))
        return name

    def answer(self, name: str) -> Request:
        request = self.read(KEYS.request(name), Request)
        assert isinstance(request, Request)
        return request

    # ---- agents ----------------------------------------------------------------------------------------------------

    def run_agents(self) -> None:
        """Let every running agent send a heartbeat, apply its commands and report."""
        self._beats += 1
        for gateway in self.gateways.values():
            if gateway.powered and gateway.agent:
                self.put(KEYS.heartbeat("node", gateway.name), {"seq": self._beats})
                self._report_node(gateway)
                if gateway.applies_commands:
                    self._run_gateway(gateway)
        self.execute_plans()
        for edge in self.edges.values():
            if edge.reachable:
                self.put(KEYS.heartbeat("edge", edge.name), {"seq": self._beats})
                self._run_edge(edge)

    def _report_node(self, gateway: Gateway) -> None:
        """Report the tunnels that the gateway last received. A deleted key changes nothing."""
        base = self._tunnel_config("node", gateway.name)
        gateway.tunnels = gateway.tunnels if base is None else len(base.tunnels)
        known = Precondition(TUNNEL_KNOWN, gateway.tunnels > 0)
        report = NodeReport(f"i-{gateway.name}", True, (known,), 1, 1, gateway.leaving)
        report = self.lan.get(gateway.name, report)
        self.put(KEYS.host_report("node", gateway.name), report)

    def _tunnel_config(self, role: str, name: str) -> TunnelConfig | None:
        """The tunnel configuration of the agent's groups, merged as an agent would."""
        groups = GroupConfigs(lambda *_, **__: None)
        for key, group in self._desired(role, name, "group"):
            groups.on_update(group, Change(key, self.server.items[key].value, 0, 0, 0))
        return groups.merged()

    def _desired(self, role: str, name: str, type: str = "pool") -> Iterable[tuple[str, str]]:
        prefix = f"{KEYS.desired_prefix(role, name)}{type}/"
        return [(key, key.removeprefix(prefix)) for key in self.keys_under(prefix.removeprefix(KEYS.prefix))]

    def _run_gateway(self, gateway: Gateway) -> None:
        gateway.apply({name: self.read(key, NodePool) for key, name in self._desired("node", gateway.name)})
        for name in gateway.commands:
            self.put(KEYS.observed("node", gateway.name, "pool", name), gateway.pool_report(name))
        self._drop_reports("node", gateway.name, gateway.commands)

    def execute_plans(self) -> None:
        """Every autonomous edge that sees an owner dead carries out the plan, and reports when it can."""
        for edge in self.edges.values():
            if edge.autonomous:
                edge.execute_plans(self._observe(edge), self.clock.now())

    def _observe(self, edge: Edge) -> dict[str, GatewayObservation]:
        return edge.observe(self.gateways.values(), self.clock.now())

    def _drop_reports(self, role: str, agent: str, commands: Iterable[str]) -> None:
        prefix = f"{KEYS.observed_prefix(role, agent)}pool/"
        wanted = {prefix + name for name in commands}
        for key in self.server.below(prefix):
            if key not in wanted:
                self.server.commit([Delete(key)])

    def _run_edge(self, edge: Edge) -> None:
        seen, base = self._observe(edge), self._tunnel_config("edge", edge.name)
        if base is not None:
            known = {tunnel.name: seen[tunnel.name] for tunnel in base.tunnels if tunnel.name in seen}
            report = EdgeReport(f"i-{edge.name}", known, "up", edge.fence.highest_epoch, faults=edge.faults)
            self.put(KEYS.host_report("edge", edge.name), report)
        if not edge.applies_commands:
            return
        commands = {
            name: (self.read(key, EdgePool), self.server.items[key].mod_revision)
            for key, name in self._desired("edge", edge.name)
        }
        edge.apply(commands, seen, self.clock.now())
        edge.end_overdue(seen, self.clock.now())
        edge.drop(commands)
        for name, (command, _) in commands.items():
            pool_report = edge.pool_report(name, self.gateways.values(), seen)
            if pool_report is not None and edge.maps_ports:
                pool_report = replace(pool_report, mapped=command.mapped)
            self.put(KEYS.observed("edge", edge.name, "pool", name), pool_report)
        self._drop_reports("edge", edge.name, {*edge.fence.pools, *(edge.refused.keys() & commands.keys())})

    # ---- time ------------------------------------------------------------------------------------------------------

    async def round(self, *replicas: Replica, ticks: int = 1, step_s: float = 0.25) -> None:
        """Agents and replicas take turns until nothing is written any more, then time passes; as often as asked."""
        for tick in range(ticks):
            for _ in range(40):
                before = self.server.revision
                self.run_agents()
                beaten = self.server.revision
                for replica in replicas:
                    if replica.leading:
                        await replica.run_pass()
                    else:
                        replica.sync()
                if self.server.revision == beaten and self._only_heartbeats(before):
                    break
            else:
                raise AssertionError(f"never quiet: {[changes for _, changes in self.server.log[-6:]]}")
            if tick + 1 < ticks:
                self.clock.seconds += step_s

    def _only_heartbeats(self, since: int) -> bool:
        beats = KEYS.heartbeats_prefix
        return all(c.key.startswith(beats) for _, changes in self.server.since(since) for c in changes)

    def power_cut(self, name: str) -> None:
        self.gateways[name].die()

    def expire(self, role: str, name: str) -> None:
        """The agent's lease ends."""
        observed = f"{KEYS.observed_prefix(role, name)}"
        self.server.commit([Delete(KEYS.agent(role, name)), Delete(KEYS.heartbeat(role, name)), DeletePrefix(observed)])

    def power_on(self, name: str) -> None:
        self.gateways[name] = Gateway(name, healthy_since_s=self.clock.now())
        self.register_node(name)

    def register_node(self, name: str, lan_address: str = "10.10.0.1") -> None:
        """The agent's registration, as it is at its start."""
        record = AgentRecord(name, "node", f"i-{name}", "1", key_of(name), lan_address, self.capabilities)
        self.put(KEYS.agent("node", name), record)

    def declare(self, role: str, name: str, *capabilities: str) -> None:
        """Replace the capabilities of a registered agent, as an upgrade does."""
        key = KEYS.agent(role, name)
        self.put(key, replace(self.read(key, AgentRecord), capabilities=capabilities))


async def settled(*specs: PoolSpec | EdgeGatewaySpec, world: World | None = None) -> tuple[World, Replica]:
    """A converged world with these manifests, by default one pool."""
    world = world or World()
    leader = world.leader()
    leader.offer(*(specs or (group(), WEB)))
    await world.round(leader, ticks=8)
    return world, leader


def other(owner: str | None) -> str:
    """The gateway that is not the owner, of two."""
    return "gw-b" if owner == "gw-a" else "gw-a"
