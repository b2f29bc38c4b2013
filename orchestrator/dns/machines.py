"""Runs one orchestrator's copies of the server state machines, and publishes their records and metrics."""

from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import structlog
from prometheus_client.core import Metric

from fsm.ports import Clock
from fsm.records.servers import ACCEPTED_KIND, DRAIN_KIND, PROBES_KIND, STATE_KIND, History, PortProbes, ServerRecord
from fsm.server.core import Machine, step
from fsm.server.history import merged, up_to_date
from fsm.server.listing import Listing, listings
from fsm.server.states import Phase
from fsm.server.table import SERVER
from orchestrator.dns.evidence import LocalEdge, Server
from orchestrator.dns.observer import Expectations, Knock, Observer, knock
from orchestrator.process.exposition import gauge
from orchestrator.store.cache import StoreCache
from orchestrator.store.port import Delete, ModifiedAt, Put, Store, StoreError
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode

GuardedWrite = tuple[ModifiedAt, Put | Delete]


@dataclass
class Publisher:
    """Writes the servers' records and this host's probe results to etcd.

    `name` and `lease` are the orchestrator's.

    The leader stores its records. Any orchestrator adds the transitions that it saw while etcd was down, because the
    leader may be the server that was away.
    """

    name: str
    store: Store
    keys: Keys
    leads: Callable[[], bool]
    lease: Callable[[], int]
    _is_busy: bool = field(default=False, init=False)

    def due(
        self, cache: StoreCache, records: Sequence[ServerRecord], unshared: Mapping[str, History], probes: PortProbes
    ) -> list[GuardedWrite]:
        """Return the changes that etcd lacks, unless earlier ones are under way."""
        if self._is_busy:
            return []
        writes = list(self._as_leader(cache, records) if self.leads() else self._as_follower(cache, unshared))
        if probes != cache.port_probes().get(self.name, PortProbes()) and (lease := self.lease()):
            writes.append(Put(self.keys.spec(PROBES_KIND, self.name), encode(probes), lease))
        return [(ModifiedAt(write.key, cache.mod_revision(write.key)), write) for write in writes]

    def _as_leader(self, cache: StoreCache, records: Sequence[ServerRecord]) -> Iterator[Put | Delete]:
        stored = cache.server_records()
        yield from (self._put(record) for record in records if record != stored.get(record.name))
        for kind in (STATE_KIND, DRAIN_KIND, ACCEPTED_KIND):
            present = stored if kind == STATE_KIND else cache.server_marks(kind)
            for name in present.keys() - {record.name for record in records}:
                yield Delete(self.keys.spec(kind, name))

    def _as_follower(self, cache: StoreCache, unshared: Mapping[str, History]) -> Iterator[Put | Delete]:
        for name, record in cache.server_records().items():
            if name in unshared:
                yield self._put(replace(record, history=merged(record.history, unshared[name])))

    def _put(self, record: ServerRecord) -> Put:
        return Put(self.keys.spec(STATE_KIND, record.name), encode(record))

    async def commit(self, writes: Sequence[GuardedWrite]) -> None:
        """Make the writes. What fails is due again."""
        self._is_busy = True
        try:
            with suppress(StoreError):
                for guard, write in writes:
                    await self.store.txn([guard], [write])
        finally:
            self._is_busy = False


Work = Coroutine[None, None, None]


@dataclass(frozen=True, slots=True)
class Host:
    """What the machines need from their orchestrator. Without a `publisher`, only the tunnels are judged."""

    publisher: Publisher | None = None
    wall_ms: Callable[[], int] = int
    boot_id: str = ""
    knock: Knock = knock


@dataclass(frozen=True, slots=True)
class SavedMachines:
    """Their part of the state file. `unshared` has the transitions that were made without etcd."""

    expected: Expectations = field(default_factory=Expectations)
    records: tuple[ServerRecord, ...] = ()
    unshared: Mapping[str, History] = field(default_factory=dict)
    boot_id: str = ""


class Machines:
    def __init__(self, saved: SavedMachines, host: Host, local_edge: Callable[[], LocalEdge], clock: Clock) -> None:
        self.by_name = {each.name: Machine(each) for each in saved.records if each.state in SERVER.states}
        self.observer = Observer(saved.expected, local_edge, clock, host.knock)
        self._unshared = dict(saved.unshared)
        self._host = host
        self._clock = clock
        self._log = structlog.get_logger()
        has_rebooted = saved.expected.independent and saved.boot_id != host.boot_id
        if has_rebooted and (own := self.by_name.get(local_edge().name)):
            own.restart(host.wall_ms())

    def saved(self) -> SavedMachines:
        records = tuple(each.record for each in self.by_name.values())
        return SavedMachines(self.observer.expected, records, dict(self._unshared), self._host.boot_id)

    def records(self) -> list[ServerRecord]:
        """Return the records of the independent edges."""
        return [
            each.record for each in self.by_name.values() if each.record.group in self.observer.expected.independent
        ]

    def are_needed(self, cache: StoreCache | None) -> bool:
        """Return whether the site has several servers, or etcd still has their records."""
        if cache is None or self._host.publisher is None:
            return bool(self.records())
        has_several = any(group.independent_edges for group in cache.groups().values())
        return has_several or bool(self.records() or cache.server_records())

    def step(self, servers: Sequence[Server], heard: Mapping[str, bool | None], cache: StoreCache | None) -> list[Work]:
        """Judge the servers, and return the probes that are due. `cache` is None unless it is current."""
        cache = cache if self._host.publisher else None
        if cache is not None:
            self.observer.read(cache)
        self._follow(servers, cache.server_records() if cache else {})
        before = {name: machine.record.state for name, machine in self.by_name.items()}
        seen = {server.name: self.observer.observe(server, heard[server.name], cache) for server in servers}
        for group in {server.group for server in servers}:
            step(self._of(group), seen, self.observer.services(group), self._clock.now(), self._host.wall_ms())
        for record in self.records():
            history = up_to_date(record.history, record)
            self.by_name[record.name].record = replace(record, history=history)
            if record.state != before[record.name]:
                self._log.info("server state changed", server=record.name, state=record.state, cause=record.cause)
                if cache is None and record.state != Phase.UNKNOWN:  # that may only mean that this host is cut off
                    self._unshared[record.name] = merged(self._unshared.get(record.name, ()), history[-1:])
        return self.observer.due_probes(servers, seen)

    def _of(self, group: str) -> list[Machine]:
        return [each for each in self.by_name.values() if each.record.group == group]

    def _follow(self, servers: Sequence[Server], stored: Mapping[str, ServerRecord]) -> None:
        """Keep a machine for each server. A new one begins in its stored state, and all take the stored history."""
        machines = {}
        for server in servers:
            record = stored.get(server.name)
            machine = self.by_name.get(server.name) or Machine(record or ServerRecord(server.name, server.group))
            history = merged(record.history, self._unshared.get(server.name, ())) if record else machine.record.history
            if record and history == record.history:
                self._unshared.pop(server.name, None)
            machine.record = replace(machine.record, name=server.name, group=server.group, history=history)
            machines[server.name] = machine
        self.by_name = machines
        self._unshared = {name: history for name, history in self._unshared.items() if name in machines}

    def due_writes(self, cache: StoreCache | None) -> list[Work]:
        if cache is None or (publisher := self._host.publisher) is None:
            return []
        writes = publisher.due(cache, self.records(), self._unshared, self.observer.prober.results())
        return [publisher.commit(writes)] if writes else []

    def listings(self, ports: Collection[str] = (), version: int = 0) -> dict[str, Listing]:
        """Return each server's listing for the clients of these ports, over one IP version or over any.

        There is none if no such port is exposed in that version.
        """
        found: dict[str, Listing] = {}
        for group in {each.record.group for each in self.by_name.values()}:
            machines, services = self._of(group), self.observer.services(group)
            used = [each for each in services if each.is_among(ports)] or services
            names = [each.name for each in used if version in (0, each.version)]
            if not version:
                names = [name for name in names if not any(name in each.lacking for each in machines)] or names
            found |= listings(machines, names) if names else {}
        return found


def server_metrics(records: Sequence[ServerRecord] = ()) -> Iterator[Metric]:
    """Return the Prometheus metrics of the server state machines."""
    states = [((each.name, each.state), 1) for each in records]
    yield gauge(
        "server_state", "1 for the state of each of several servers; needs no etcd", ("server", "state"), states
    )
    drains = [((each.name,), bool(each.drain)) for each in records]
    yield gauge("server_drained", "1 while a server is drained, even if it is down", ("server",), drains)
    closed = [((each.name,), len(each.closed)) for each in records]
    yield gauge("server_closed_ports", "Ports that answer only at other servers' addresses", ("server",), closed)
