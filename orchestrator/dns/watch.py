"""The loop that runs the server state machines, and passes their states to name servers and webhooks."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import msgspec
import structlog

from fsm.health.servers import ServerState
from fsm.ports import Clock
from fsm.problems import WarningKind
from fsm.records import AgentRecord
from fsm.records.host import HostWarning
from fsm.records.servers import ServerRecord
from fsm.text import name_list
from orchestrator.dns import settings
from orchestrator.dns.evidence import DirectWitness, Evidence, Layout, LocalEdge, Server
from orchestrator.dns.machines import Host, Machines, SavedMachines, Work
from orchestrator.dns.records import RecordKeeper, addresses_for
from orchestrator.dns.webhooks import ServerEvents
from orchestrator.notify.events import Event
from orchestrator.notify.jobs import Transport
from orchestrator.notify.receivers import Receiver
from orchestrator.notify.secret_file import SecretFile
from orchestrator.process import state_file
from orchestrator.status.document import RawStatus
from orchestrator.status.server_views import LocalView
from orchestrator.store.cache import StoreCache
from orchestrator.store.session.election import ROLE
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import Periodic

STATE_FILE = "servers.json"
TICK_S, SLOW_TICK_S = 0.5, 3.0
"""The second applies with one server."""
REPORT_WAIT_S = 4.0
_SILENT_SENDER_S = 60.0
"""After this long without etcd, a server whose tunnels answer is no longer trusted to send the notifications."""
HAS_DNS, HAS_RECEIVERS = "dns:", "receivers"
"""Capabilities in an orchestrator's registration, by which the others notice what they lack."""


@dataclass(frozen=True, slots=True)
class Saved:
    """The state file. `own` has the `RecordKeeper.own` of each name."""

    layout: Layout = field(default_factory=Layout)
    own: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    announced: tuple[Server, ...] = ()
    schema: int = 1
    machines: SavedMachines = field(default_factory=SavedMachines)


class ServerWatch:
    """`cache` returns the cached etcd state if it is current, and `receivers` those that may be webhooks."""

    def __init__(
        self,
        *,
        name: str,
        folder: Path,
        state_dir: Path,
        cache: Callable[[], StoreCache | None],
        registered: Callable[[], Iterable[AgentRecord]],
        local_edge: Callable[[], LocalEdge],
        receivers: Callable[[], Collection[Receiver]],
        transport: Transport,
        clock: Clock,
        new_event: Callable[[], Event],
        host: Host | None,
        direct: DirectWitness | None,
    ) -> None:
        self._name, self._cache, self._receivers, self._clock = name, cache, receivers, clock
        self._registered = registered
        self._log, self._state_file = structlog.get_logger(), state_dir / STATE_FILE
        self._file = SecretFile(folder / settings.FILE, settings.parse, "DNS settings refused")
        try:
            self._saved = state_file.load(self._state_file, Saved, Saved())
        except state_file.StateFileError as error:
            self._log.warning("server state ignored", reason=str(error))
            self._saved = Saved()
        self._evidence = Evidence(self._saved.layout, local_edge, clock, direct)
        self._events = ServerEvents(self._saved.announced, transport, clock, new_event)
        self._keepers: dict[str, RecordKeeper] = {}
        self._machines = Machines(self._saved.machines, host or Host(), local_edge, clock)
        self._etcd_seen_s = clock.now()
        self._tasks: set[asyncio.Task[None]] = set()
        self._lock = asyncio.Lock()
        self._last_error = ""

    @main_loop()
    async def run(self) -> None:
        """Run until cancelled."""
        try:
            async for job in Periodic(self._clock, TICK_S):
                await self._guarded(self.tick())
                is_needed = self.records() or (self._is_used() and len(self._evidence.layout.servers) > 1)
                job.interval_s = TICK_S if is_needed else SLOW_TICK_S
        finally:
            self._evidence.close()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _guarded(self, work: Coroutine[None, None, None]) -> None:
        with self._logging_errors():
            await work

    @contextmanager
    def _logging_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - it must not end the orchestrator
            if self._last_error != repr(error):
                self._last_error = repr(error)
                self._log.exception("internal error")

    def _is_used(self) -> bool:
        return bool(self._keepers or self._receivers())

    async def tick(self) -> None:
        """Judge the servers, and start the updates and deliveries that are due."""
        async with self._lock:
            self._reload()
            if (cache := self._cache()) is not None:
                self._etcd_seen_s = self._clock.now()
            if not (self._is_used() or self._machines.are_needed(cache)):
                self._evidence.close()
                return
            heard = self._evidence.heard(cache)
            servers = self._evidence.layout.servers
            probes = self._machines.step(list(map(self._as_published, servers)), heard, cache)
            for each in (*probes, *self._due_updates(servers), *self._machines.due_writes(cache)):
                task = asyncio.create_task(self._guarded(each), name="servers")
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            await self._save()

    def _due_updates(self, servers: Sequence[Server]) -> Iterator[Work]:
        """Pass the servers' listings to each name and to the webhooks, and yield the updates that follow."""
        states = {name: listing.state for name, listing in self._machines.listings().items()}
        keepers = self._keepers.values()
        for keeper in keepers:
            versions = (0, 4, 6) if keeper.settings.addresses else (4, 6)
            by_version = {version: self._machines.listings(keeper.settings.ports, version) for version in versions}
            if keeper.observe(servers, states, by_version):
                yield keeper.reconcile()
        if due := self._events.observe(list(map(self._as_published, servers)), states, self._receivers()):
            yield self._events.deliver(due)
        ttl_s = max((keeper.ttl_s for keeper in keepers), default=0)
        for name, machine in self._machines.by_name.items():
            listed_in = tuple(keeper.settings.name for keeper in keepers if keeper.may_list(name))
            listed_in += tuple(f"receiver {each}" for each in self._events.unaware(name))
            machine.record = replace(machine.record, listed_in=listed_in, ttl_s=ttl_s)

    def records(self) -> list[ServerRecord]:
        """Return the state of each server, if there are several."""
        return sorted(self._machines.records(), key=lambda record: record.name)

    def local_view(self) -> LocalView | None:
        """Return the present status according to the edge on this host, if that has lost etcd."""
        if (snapshot := self._machines.observer.local_snapshot()) is None:
            return None
        views = self._evidence.received_views(self._clock.now())
        down_services = {gateway: view.down_services for gateway, view in views.items()}
        return LocalView(cast(RawStatus, snapshot.status), down_services)

    def learn_servers(self, cache: StoreCache) -> None:
        """Learn the servers at once if none is known yet, as in a new pod, which has no state file.

        A new leader calls this before it applies its manifests. A server that they remove would otherwise be gone by
        the next tick, and its records would stay as foreign ones.
        """
        if self._evidence.layout.servers:
            return
        with self._logging_errors():
            self._reload()
            servers = self._evidence.read_layout(cache).servers if self._is_used() else ()
            for keeper in self._keepers.values():
                keeper.observe(servers, {server.name: ServerState.UNKNOWN for server in servers})
            self._events.assume_live(map(self._as_published, servers))

    def _reload(self) -> None:
        self._file.reload()
        before, self._keepers = self._keepers, {}
        for each in self._file.value:
            keeper = before.get(each.name)
            if keeper is None or keeper.settings != each:
                keeper = RecordKeeper(each, self._saved.own.get(each.name, ()), self._clock)
            self._keepers[each.name] = keeper

    def _as_published(self, server: Server) -> Server:
        addresses = dict.fromkeys(address for each in self._file.value for address in addresses_for(each, server))
        return replace(server, addresses=tuple(addresses) or server.addresses)

    async def _save(self) -> None:
        own = {name: tuple(sorted(keeper.own)) for name, keeper in self._keepers.items()}
        own = {**self._saved.own, **own} if self._file.problem else own
        saved = Saved(self._evidence.layout, own, self._events.announced, machines=self._machines.saved())
        if saved != self._saved:
            self._saved = saved
            try:
                await asyncio.to_thread(state_file.save, self._state_file, saved)
            except state_file.StateFileError as error:
                self._log.warning("server state not saved", reason=str(error))

    def succeeds(self, server: str) -> bool:
        """Return whether this host is to send notifications in place of `server`, while there is no leader.

        The first of the other live servers does. If none is known to be live, each one does.
        """
        machines = self._machines.by_name
        if server not in machines or self._name not in machines:
            return False
        if machines[server].is_reached and self._clock.now() - self._etcd_seen_s < _SILENT_SENDER_S:
            return False
        return self._name == next(
            (name for name in machines if name != server and machines[name].is_reached), self._name
        )

    def capabilities(self) -> tuple[str, ...]:
        names = (HAS_DNS + settings.digest(self._file.value),) if self._file.value else ()
        return (*names, HAS_RECEIVERS) if self._receivers() else names

    def warnings(self) -> list[HostWarning]:
        """Return the warnings for `bgplb status` and `bgplb doctor`."""
        found = [WarningKind.DNS_FILE.report(error=self._file.problem)] if self._file.problem else []
        found += filter(None, (keeper.warning() for keeper in self._keepers.values()))
        return [*found, *self._differences(), *(self._events.warnings() if self._receivers() else ())]

    def _differences(self) -> Iterator[HostWarning]:
        own = self.capabilities()
        others = (agent for agent in self._registered() if agent.role == ROLE and agent.name != self._name)
        lacking = [(agent.name, each) for agent in others for each in agent.capabilities if each not in own]
        if hosts := [name for name, each in lacking if each.startswith(HAS_DNS)]:
            detail = f"it lacks the DNS settings and key of {name_list(hosts)}, so it cannot update records"
            detail = f"its DNS settings differ from those of {name_list(hosts)}" if self._keepers else detail
            yield WarningKind.DNS_DIFFERS.report(difference=detail)
        if hosts := [name for name, each in lacking if each == HAS_RECEIVERS]:
            yield WarningKind.RECEIVERS_MISSING.report(hosts=name_list(hosts))

    async def report(self, request: Mapping[str, Any]) -> dict[str, Any]:
        """Answer the admin socket's `dns` command. With `{"wait": true}`, updates under way may finish first."""
        await self.tick()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=REPORT_WAIT_S if request.get("wait") else 0)
        cache = self._cache()
        layout = self._evidence.read_layout(cache) if cache else self._evidence.layout
        return {
            "names": [keeper.report() for keeper in self._keepers.values()],
            "servers": msgspec.to_builtins(layout.servers),
            "warnings": msgspec.to_builtins(self.warnings()),
        }
