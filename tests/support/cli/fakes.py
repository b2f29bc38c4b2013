"""Fakes for CLI tests: a store with a leader, and a clock on which waiting takes no time."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import inf
from pathlib import Path

from fsm.health.gateway import assess_gateway
from fsm.keys import RequestKey
from fsm.pool.conditions import update_status
from fsm.pool.core import settle
from fsm.pool.evaluate import next_event
from fsm.pool.view import PoolView
from fsm.records import (
    AgentRecord,
    EdgeGatewaySpec,
    EdgePoolReport,
    EdgeReport,
    EdgeSpec,
    GatewayObservation,
    NodePoolReport,
    NodeReport,
    Plan,
    PoolRecord,
    PoolSpec,
    Request,
)
from fsm.types import PING_VERB, Instant
from orchestrator.client.environment import Environment
from orchestrator.status.view import cache_from_snapshots
from orchestrator.store.port import Grant, Guard, Op, Put, Snapshot, TxnResult
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import decode, encode
from tests.support.agents.fakes import key_of
from tests.support.etcd.fake import FakeEtcd, FakeStore

KEYS = Keys()
NOON_MS = 1_900_000_000_000
POOL = "external-ip-pool-1"
LIVE_AGENTS = (("orchestrator", "orch-1"), ("edge", "edge-1"), ("node", "gw-a"), ("node", "gw-b"))


class InstantClock:
    """A clock whose sleeps advance the time and return at once."""

    def __init__(self, seconds: float = 1000.0) -> None:
        self.seconds = seconds

    def now(self) -> float:
        """The total time slept, in seconds."""
        return self.seconds

    async def sleep(self, seconds: float) -> None:
        """Advance the clock and yield to the event loop once."""
        self.seconds += seconds
        await asyncio.sleep(0)


@dataclass
class FakeLeader:
    """The leader's canned answers; None means no leader. `requests` records every request."""

    answer: str | None = "done"
    accepted: bool = True
    requests: list[Request] = field(default_factory=list)


class StoreWithLeader(FakeStore):
    """A store whose leader answers each request at once, and whose agents send a heartbeat after each listing."""

    def __init__(self, server: FakeEtcd, leader: FakeLeader, beating: Sequence[str]) -> None:
        super().__init__(server)
        self.leader = leader
        self.heartbeat_keys = beating

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        """Apply the transaction, and answer any request in it."""
        result = await super().txn(guards, ops)
        for op in ops:
            if result.succeeded and isinstance(op, Put) and isinstance(KEYS.parse(op.key), RequestKey):
                request = decode(op.value, Request, op.key)
                if request.verb != PING_VERB:
                    self.leader.requests.append(request)
                if self.leader.answer is not None:
                    answered = replace(request, answer=self.leader.answer, accepted=self.leader.accepted)
                    self.server.commit([Put(op.key, encode(answered))])
        return result

    async def grant(self, ttl_s: int) -> Grant:
        """Grant a lease that never expires: to sleep until then would advance the instant clock."""
        self.server.leases[lease_id := len(self.server.leases) + 1000] = (ttl_s, inf)
        return Grant(lease_id, ttl_s)

    async def list(self, prefix: str) -> Snapshot:
        """List the keys, and then renew the live agents' heartbeats."""
        found = await super().list(prefix)
        self.server.commit([Put(key, b"{}") for key in self.heartbeat_keys])
        return found


@dataclass
class FakeSite:
    """The fake environment in which a command runs."""

    environment: Environment
    server: FakeEtcd
    leader: FakeLeader
    clock: InstantClock
    store: StoreWithLeader
    folder: Path

    def put(self, key: str, value: object) -> None:
        """Write a record."""
        self.server.commit([Put(key, value if isinstance(value, bytes) else encode(value))])


def make_site(folder: Path, *, root: bool = True) -> FakeSite:
    """A store with one pool on gw-a, gw-b ready, all agents alive, and a configuration that leads to it."""
    clock = InstantClock()
    server = FakeEtcd(clock)
    leader = FakeLeader()
    beating = [KEYS.heartbeat(role, name) for role, name in LIVE_AGENTS]
    store = StoreWithLeader(server, leader, beating)
    (folder / "cli.yaml").write_text("etcd: {endpoints: ['http://127.0.0.1:1']}\n")
    environment = Environment(
        open_store=lambda etcd, clock: store,
        clock=clock,
        wall_ms=lambda: NOON_MS,
        user=lambda: "operator",
        is_root=lambda: root,
        etc=folder,
        run=folder / "run",
    )
    found = FakeSite(environment, server, leader, clock, store, folder)
    _intent(found)
    _agents(found)
    _machine(found)
    return found


def _intent(found: FakeSite) -> None:
    found.put(
        KEYS.spec("EdgeGateway", "edge-gateway"),
        EdgeGatewaySpec(
            name="edge-gateway",
            edges=(EdgeSpec("edge-1", "203.0.113.1", 64512),),
            gateways=("gw-a", "gw-b"),
            gateway_asn=64513,
            slots={"gw-a": 0, "gw-b": 1},
        ),
    )
    found.put(
        KEYS.spec("EIPPool", POOL),
        PoolSpec(
            name=POOL, aggregate="192.0.2.0/24", addresses=("192.0.2.0/26",), gateway_ref="edge-gateway", priority=10
        ),
    )


def _agents(found: FakeSite) -> None:
    up = GatewayObservation(session="up", probe="passing", settled=True, full_size="passing", new_connections="passing")
    for role, name in LIVE_AGENTS:
        found.put(KEYS.agent(role, name), AgentRecord(name, role, "instance", "0.8.0", key_of(name)))
        found.put(KEYS.heartbeat(role, name), b"{}")
    found.put(
        KEYS.host_report("edge", "edge-1"),
        EdgeReport(instance="i", gateways={"gw-a": up, "gw-b": up}, bird="up", highest_epoch=7),
    )
    for name in ("gw-a", "gw-b"):
        found.put(KEYS.host_report("node", name), NodeReport(instance="i", ready=True))
    found.put(KEYS.leader, b'{"schema":1,"name":"orch-1","instance":"i","since":"2030-03-17T17:46:40Z"}')


def _machine(found: FakeSite) -> None:
    """The leader's writes after the owner gw-b died, edge-1 executed its plan, and traffic resumed.

    The real state machine produces them, so that views are tested only with realistic records.
    """
    report = EdgePoolReport(
        epoch=7,
        owner="gw-a",
        withdrawn=True,
        installed=True,
        announced_by=("gw-a",),
        executed_plan=7,
        left=GatewayObservation("down", "failing", 2),
        phases_ms={"detect": 120.0, "peer_move": 1.2},
        outage_estimate_ms=151.4,
    )
    before = PoolRecord(
        name=POOL,
        state="ActiveHealthy",
        owner="gw-b",
        epoch=5,
        plan=(Plan("gw-a", 7, 5),),
        leader="orch-1",
        superseded={"epoch": 4, "target": "gw-a", "edge": "edge-1", "by_epoch": 5, "at_ms": NOON_MS},
    )
    known = cache_from_snapshots({}, found.server.items, KEYS)
    world, (group,) = known.health_snapshot(0.0), known.groups().values()
    view = PoolView(
        now_s=1000.0,
        spec=known.pool_specs()[POOL],
        group=group,
        gateways={name: assess_gateway(name, group, world) for name in group.gateways},
        edges=world.edges,
        edge_reports={"edge-1": report},
        node_reports={"gw-a": NodePoolReport(7, announcing=True, answers=True)},
    )
    step = settle(before, lambda record: next_event(record, view), Instant(1000.0, NOON_MS), 7)
    found.put(KEYS.machine("pool", POOL), update_status(step.record, view))
    for entry in step.entries:
        found.put(KEYS.history("pool", POOL, entry.seq), entry)
