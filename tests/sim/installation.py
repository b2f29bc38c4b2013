"""A simulated site: etcd, orchestrators, edges, gateways, their network and an operator."""

import asyncio
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

from fsm.records import EdgeGatewaySpec, EdgeSpec, HistoryEntry, PoolRecord, PoolSpec, Request
from orchestrator.manifests.loader import Intent
from orchestrator.site.backup import archive
from orchestrator.site.backup.create import durable_keys
from orchestrator.site.backup.restore import next_counter, next_meta
from orchestrator.store.identity import recovery
from orchestrator.store.port import KeyValue, Put, StoreError
from orchestrator.store.schema.records import decode, encode
from tests.sim.checker import KEYS, InvariantChecker
from tests.sim.etcd import Backup, EtcdLink, SimEtcd, SimStore
from tests.sim.hosts import EdgeHost, GatewayHost, Host, OrchestratorHost
from tests.sim.virtual_time import BEGIN_S, NO_PROCESS, Process, VirtualClock, VirtualLoop
from tests.sim.wires import SimNetwork

CHECK_INTERVAL_S = 0.5
BEGIN_MS = 1_900_000_000_000
"""The time of day when a trial begins: in 2030, so that a clock that is set by hours still shows a date."""


def pool(name: str, *prefixes: str, **fields: Any) -> PoolSpec:
    """A pool of the group."""
    return PoolSpec(name, "192.0.2.0/24", prefixes, "group", **fields)


class StopTrial(Exception):
    """Ends a trial at its first finding."""


PROGRAMMING_ERROR = re.compile(r"\b(Assertion|Attribute|Index|Key|Name|Type)Error\b")


class Installation:
    """All simulated hosts on one virtual-time loop. `folder` holds their disks."""

    PUBLIC = "192.0.2."
    GATEWAY, CHECKER = GatewayHost, InvariantChecker

    def __init__(
        self, seed: object, folder: Path, gateways: int = 2, edges: int = 1, pools: int = 2, **group: Any
    ) -> None:
        self.folder, self.random = folder, Random(f"{seed}")
        self.loop = VirtualLoop()  # type: ignore[abstract] # it has no files, sockets or signals
        self._numbers = 0
        self.stop_at_first_finding = False
        self.logged: list[tuple[float, str, dict[str, Any]]] = []
        self.dead_processes: list[Process] = []
        self.on_entry: list[Callable[[str, HistoryEntry], None]] = []
        self.on_check: list[Callable[[], None]] = []
        self.on_route: Callable[[], None] | None = None
        """Called whenever an edge has written routes."""
        self.wall_offset_ms = BEGIN_MS
        self._accepting: asyncio.Task[None] | None = None
        self.checker: InvariantChecker
        self.etcd = SimEtcd(self.loop, self.random, lambda *write: self.checker.on_commit(*write))
        self.wires = SimNetwork(self.loop, self.random)
        self.gateways = {
            f"gw-{letter}": self.GATEWAY(self, f"gw-{letter}", f"10.10.0.{11 + number}")
            for number, letter in enumerate("abcd"[:gateways])
        }
        self.edges = {f"edge-{n}": EdgeHost(self, f"edge-{n}") for n in range(1, edges + 1)}
        self.orchestrators = {f"orch-{n}": OrchestratorHost(self, f"orch-{n}") for n in (1, 2)}
        self.wires.edges, self.wires.gateways = self.edges, self.gateways
        self.checker = self.CHECKER(self, self.loop)
        self.every_edge = tuple(EdgeSpec(name, f"203.0.113.{n}", 64512) for n, name in enumerate(self.edges, 1))
        self.group = EdgeGatewaySpec("group", self.every_edge, tuple(self.gateways), 64513, **group)
        self.pools = {f"p{n}": pool(f"p{n}", f"{self.PUBLIC}{16 * n}/28") for n in range(1, pools + 1)}
        self.publish()

    @property
    def hosts(self) -> dict[str, Host]:
        return {**self.gateways, **self.edges, **self.orchestrators}

    @property
    def gateway_keys(self) -> set[str]:
        """Public keys of all gateways."""
        return {gateway.public_key for gateway in self.gateways.values()}

    def number(self) -> int:
        """A new unique number."""
        self._numbers += 1
        return self._numbers

    def wall_ms(self) -> int:
        """The wall clock, which faults can step."""
        return int(self.loop.now * 1000) + self.wall_offset_ms

    # ---- logs and findings -------------------------------------------------------------------------------------------

    def log(self, name: str, event: dict[str, Any]) -> None:
        """Record a line of a daemon's log. Daemons survive a programming error, but the run must not pass with one."""
        if bug := PROGRAMMING_ERROR.search(str(event.get("what") or event.get("reason") or "")):
            self.report_violation(f"bug: {name} logged {bug.string}")
        self.logged.append((round(self.loop.now - BEGIN_S, 4), name, event))

    def report_violation(self, text: str) -> None:
        self.checker.report([text])

    def entered(self, name: str, entry: HistoryEntry) -> None:
        """A pool made a transition."""
        for hook in list(self.on_entry):
            hook(name, entry)

    # ---- the operator ------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Put the manifests as they are now into the folder that orchestrators read."""
        self.manifests = Intent(tuple(self.pools.values()), (self.group,))

    def change(self, pools: dict[str, PoolSpec] | None = None, **group: Any) -> None:
        """Change the pools or the EdgeGateway, and publish the manifests."""
        self.pools = self.pools if pools is None else pools
        self.group = replace(self.group, **group)
        self.publish()

    def submit(self, verb: str, subject: str, target: str | None = None) -> None:
        """Submit an operator request, as the CLI does."""
        request = Request(f"r{self.number()}", verb, subject, target, "why", "op", at_ms=self.wall_ms())
        self.etcd.write("operator", (), [Put(KEYS.request(request.id), encode(request))])

    def restore(self, backup: Backup) -> None:
        """Restore an etcd backup, and accept it once every edge has reported its highest epoch."""
        self.etcd.restore(backup)
        self.checker.restored()
        if self._accepting is not None:
            self._accepting.cancel()  # the single operator either restores the store or accepts it
        self._accepting = self.loop.create_task(self._accept(), context=NO_PROCESS.copy())

    def server_backup(self) -> archive.Backup:
        """What `bgplb backup` saves of etcd."""
        header = archive.Header(archive.FORMAT, "0", self._today())
        return archive.Backup(header, archive.EtcdContent(durable_keys(self.etcd.items.values()), {}), {})

    def restore_server(self, backup: archive.Backup) -> None:
        """Replace etcd with the one that `bgplb restore` has filled."""
        meta = next_meta(backup, f"generation-{self.number()}", self._today())
        counter = next_counter(backup, self._today())
        keys = backup.etcd.keys | {KEYS.meta: encode(meta), KEYS.epoch_counter: encode(counter)}
        self.etcd.restore((2, {key: KeyValue(key, value, 2, 2, 0) for key, value in keys.items()}, {}))
        self.checker.restored()

    def _today(self) -> datetime:
        """The time on a new server, whose clock no fault has set."""
        return datetime.fromtimestamp(BEGIN_MS / 1000 + self.loop.now, UTC)

    async def _accept(self) -> None:
        """Repeat `bgplb store accept` until all daemons are registered and none rejects the store."""
        store, clock, accepted = SimStore(self.etcd, "operator", EtcdLink()), VirtualClock(self.loop), False
        while True:
            await clock.sleep(0.5)
            with suppress(StoreError, ValueError):
                await recovery.wait_out_leases(store, KEYS, clock)
                standing = await recovery.read_state(store, KEYS)
                if standing.refusing_agents():
                    meta = standing.next_meta(f"generation-{self.number()}", "")
                    accepted |= await recovery.write_generation(store, KEYS, standing, meta, without=())
                elif accepted and {agent.name for agent in standing.agents} >= self.hosts.keys():
                    return

    # ---- time --------------------------------------------------------------------------------------------------------

    def later(self, seconds: float, act: Callable[[], object]) -> None:
        """Schedule `act` after `seconds` of virtual time."""
        self.loop.call_later(seconds, act, context=NO_PROCESS)

    def run(self, seconds: float) -> None:
        """Advance virtual time, checking the invariants every `CHECK_INTERVAL_S`."""
        end = self.loop.now + seconds
        while self.loop.now < end - 1e-6:
            self.loop.run_until(min(end, self.loop.now + CHECK_INTERVAL_S))
            self.checker.check()
            for hook in self.on_check:
                hook()
            if self.stop_at_first_finding and self.checker.findings:
                raise StopTrial

    def start(self) -> None:
        """Start all hosts and wait for convergence."""
        for host in self.hosts.values():
            host.start()
        for _ in range(30):
            self.run(1.0)
            if not self.checker.unsettled():
                return
        self.report_violation("L1: not at rest 30 s after the first start")

    # ---- current state -----------------------------------------------------------------------------------------------

    def detoured_owners(self) -> dict[tuple[str, str], str]:
        """The owner of each pool for which an edge is making a detour, by (pool, edge)."""
        return {
            (pool, name): edge.agent.state.fence.pools[pool].command.owner
            for name, edge in self.edges.items()
            for pool, detour in edge.agent.state.detours.items()
            if detour.via
        }

    def record(self, name: str) -> PoolRecord | None:
        kv = self.etcd.items.get(KEYS.machine("pool", name))
        return decode(kv.value, PoolRecord) if kv else None

    @property
    def leader(self) -> OrchestratorHost | None:
        """The holder of the leader key."""
        kv = self.etcd.items.get(KEYS.leader)
        return self.orchestrators[decode(kv.value, dict)["name"]] if kv else None

    def close(self) -> None:
        """Remove the disks."""
        shutil.rmtree(self.folder, ignore_errors=True)
