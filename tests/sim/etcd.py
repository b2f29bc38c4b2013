"""The fake etcd on virtual time. Each process has its own client, whose link can delay, drop or disconnect.

A write may arrive after its client has timed out or died. Watches keep their order, and resume after a disconnection
unless their revision was compacted.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

from sortedcontainers import SortedDict

from orchestrator.store.port import (
    Change,
    Compacted,
    Delete,
    Grant,
    Guard,
    Indeterminate,
    KeyValue,
    LeaseLost,
    Op,
    Put,
    Snapshot,
    Status,
    StoreChanged,
    StoreError,
    TxnResult,
    Unavailable,
    check_txn,
)
from tests.sim.virtual_time import NO_PROCESS, VirtualClock, VirtualLoop
from tests.support.etcd.fake import FakeEtcd

Backup = tuple[int, dict[str, KeyValue], dict[int, tuple[int, float]]]
"""Revision, keys and leases."""
REQUEST_TIMEOUT_S = 2.0
"""How long a client waits for an answer."""
PROGRESS_INTERVAL_S = 0.5
MIN_TTL_S = 2


class OnWrite(Protocol):
    def __call__(self, writer: str, guards: Sequence[Guard], revision: int, changes: Sequence[Change]) -> None:
        """Called just before changes are committed."""


@dataclass
class EtcdLink:
    """The network between a host and etcd."""

    cut: bool = False
    """Requests fail immediately."""
    drops_responses: bool = False
    """Requests arrive, but responses are lost."""
    drops_requests: bool = False
    """Requests are lost silently; watch events still arrive."""
    transactions_to_drop: int = 0
    """The number of upcoming transactions to drop."""
    lossy: bool = False
    drops_events: bool = False
    """Watches stay open but miss their events."""
    late_s: float = 0.0
    """Delay of all watch events except those of the leader key."""


class SimEtcd(FakeEtcd):
    """The etcd cluster, modelled as a single server."""

    def __init__(self, loop: VirtualLoop, random: Random, on_write: OnWrite) -> None:
        super().__init__(VirtualClock(loop))
        self.loop, self.random, self._on_write = loop, random, on_write
        self.watches: list[Watch] = []
        self.up = True
        self.slow_s = 0.0
        self.elects_until = 0.0
        """While the members elect a leader, calls wait."""
        self._author: tuple[str, Sequence[Guard]] = ("etcd", ())

    def write(self, writer: str, guards: Sequence[Guard], ops: Sequence[Op]) -> int:
        """Commit a transaction on behalf of `writer`."""
        self._author = writer, guards
        try:
            return self.commit(ops)
        finally:
            self._author = "etcd", ()

    def commit(self, ops: Sequence[Op]) -> int:
        before = self.revision
        revision = super().commit(ops)
        if revision != before:
            changes = self.log[-1][1]
            self._on_write(*self._author, revision, changes)
            of_prefix = {prefix: _under(prefix, changes) for prefix in {watch.prefix for watch in self.watches}}
            for watch in self.watches:
                if (mine := of_prefix[watch.prefix]) and revision >= watch.due:
                    watch.offer(revision, mine)
        return revision

    def grant(self, ttl_s: int) -> Grant:
        self._next_lease += 1
        ttl_s = max(ttl_s, MIN_TTL_S)
        self.leases[self._next_lease] = (ttl_s, self.loop.now + ttl_s)
        self.loop.call_later(ttl_s, self._check_lease, self._next_lease, context=NO_PROCESS)
        return Grant(self._next_lease, ttl_s)

    def _check_lease(self, lease: int) -> None:
        if lease not in self.leases:
            return
        ttl_s, until = self.leases[lease]
        if not self.up or self.loop.now < self.elects_until:
            until = self.loop.now + ttl_s  # a new etcd leader resets every lease's TTL
            self.leases[lease] = ttl_s, until
        if until - self.loop.now <= 1e-9:  # its holder did not renew it
            self.end_lease(lease)
        else:
            self.loop.call_at(until, self._check_lease, lease, context=NO_PROCESS)

    def elect(self, seconds: float) -> None:
        """Simulate an etcd leader election of this duration."""
        self.elects_until = self.loop.now + seconds

    def backup(self) -> Backup:
        """Take a snapshot for `restore`."""
        return self.revision, dict(self.items), dict(self.leases)

    def restore(self, backup: Backup) -> None:
        """Restore a snapshot without its history. Its leases restart, and later ones are unknown."""
        self.revision, self.items, leases = backup[0], SortedDict(backup[1]), backup[2]
        self.log, self.compacted = [], self.revision + 1
        self.leases = {lease: (ttl_s, self.loop.now + ttl_s) for lease, (ttl_s, _) in leases.items()}
        for lease in leases:
            self._check_lease(lease)
        for watch in self.watches:
            watch.broken = True


def _under(prefix: str, changes: Sequence[Change]) -> tuple[Change, ...]:
    return tuple([change for change in changes if change.key.startswith(prefix)])


@dataclass(eq=False)
class Watch:
    """One prefix, watched by one client."""

    client: SimStore
    prefix: str
    due: int
    """The next revision to deliver."""
    broken: bool = False
    """Whether the store was replaced after the watch began."""
    arrived: list[tuple[Change, ...]] = field(default_factory=list)
    missed: bool = False
    """Something did not arrive while the line was cut: it is read again from the server's history."""
    last_s: float = 0.0
    waiter: Any = None
    waits_since_s: float = 0.0
    timed: bool = False
    """Whether the progress timer is running."""

    def offer(self, revision: int, mine: tuple[Change, ...]) -> None:
        """Send new changes to the client."""
        client = self.client
        late_s = 0.0 if self.prefix.endswith("/leader") else client.line.late_s
        when = max(self.last_s + 1e-6, client.server.loop.now + client.one_way_delay_s() + late_s)
        self.last_s = when
        client.server.loop.call_at(when, self._arrive, revision, mine, context=NO_PROCESS)

    def _arrive(self, revision: int, mine: tuple[Change, ...]) -> None:
        if self.client.line.drops_events or revision < self.due:
            return
        if not self.client.can_receive:
            self.missed = True
        elif not self.missed:
            self.arrived.append(mine)
            self.due = revision + 1
            self.wake()

    def wake(self) -> None:
        if self.waiter is not None and not self.waiter.done():
            self.waiter.set_result(None)

    def _notify_progress(self) -> None:
        """Send a progress notification if one is due, or reschedule the timer."""
        loop, due_s = self.client.server.loop, self.waits_since_s + PROGRESS_INTERVAL_S
        if loop.now < due_s:
            loop.call_at(due_s, self._notify_progress, context=NO_PROCESS)
        else:
            self.timed = False
            self.wake()

    async def next(self) -> tuple[Change, ...] | None:
        """The received changes; empty for a progress notification, or None while disconnected."""
        server = self.client.server
        if not self.arrived and not (self.missed and self.client.can_receive):
            self.waiter, self.waits_since_s = server.loop.create_future(), server.loop.now
            if not self.timed:
                self.timed = True
                server.loop.call_later(PROGRESS_INTERVAL_S, self._notify_progress, context=NO_PROCESS)
            await self.waiter
        if self.client.can_receive:
            if self.broken:
                at = f"the store is at revision {server.revision}, the watch of {self.prefix} at {self.due}"
                raise StoreChanged(at)
            if self.missed:
                self._resume()
        if self.arrived:
            return self.arrived.pop(0)
        return () if self.client.can_receive else None

    def _resume(self) -> None:
        """Resume the watch after the last delivered revision."""
        server = self.client.server
        if self.due < server.compacted:
            raise Compacted(server.compacted)
        for revision, changes in server.log:
            if revision >= self.due and (mine := _under(self.prefix, changes)):
                self.arrived.append(mine)
        self.missed, self.due = False, server.revision + 1


class SimStore:
    """The `Store` implementation of one simulated process."""

    def __init__(self, server: SimEtcd, name: str, line: EtcdLink) -> None:
        self.server, self.name, self.line = server, name, line

    @property
    def connected(self) -> bool:
        return self.server.up and not self.line.cut

    @property
    def can_receive(self) -> bool:
        """Whether anything comes from the servers."""
        return self.connected and not self.line.drops_responses

    def one_way_delay_s(self) -> float:
        """Draw a one-way delay. One packet in fifty is slow."""
        random = self.server.random
        chance = random.random()
        late_s = 0.05 * random.random() if chance > 0.98 else 0.0
        return 0.0002 + 0.001 * chance * chance + late_s + self.server.slow_s * random.random()

    async def _call(self, act: Callable[[], Any], writes: bool = False) -> Any:
        """Run `act` on the server, subject to the line's delays and faults."""
        server, loop = self.server, self.server.loop
        if not self.connected:
            await VirtualClock(loop).sleep(0.7)
            raise Unavailable("not connected")
        answer, back_s = loop.create_future(), self.one_way_delay_s()
        fate = server.random.random() if self.line.lossy else 1.0

        def give(value: Any) -> None:
            if not answer.done():
                answer.set_result(value)

        def arrive() -> None:
            if not server.up:
                return
            if loop.now < server.elects_until:
                loop.call_at(server.elects_until + 0.001, arrive, context=NO_PROCESS)
                return
            try:
                value = act()
            except StoreError as error:
                value = error
            if fate >= 0.08 and self.can_receive:
                loop.call_later(back_s, give, (value,), context=NO_PROCESS)

        if fate >= 0.04 and not self.line.drops_requests:
            longer_s = 3.0 * server.random.random() if fate < 0.06 else 0.0  # delayed beyond every timeout
            loop.call_later(self.one_way_delay_s() + longer_s, arrive, context=NO_PROCESS)
        timer = loop.call_later(REQUEST_TIMEOUT_S, give, None, context=NO_PROCESS)
        value = await answer
        timer.cancel()
        if value is None:
            raise (Indeterminate if writes else Unavailable)("no answer")
        if isinstance(value[0], StoreError):
            raise value[0]
        return value[0]

    async def get(self, key: str) -> KeyValue | None:
        found: KeyValue | None = await self._call(lambda: self.server.items.get(key))
        return found

    async def list(self, prefix: str) -> Snapshot:
        server = self.server

        def act() -> Snapshot:
            items = tuple([server.items[key] for key in server.below(prefix)])
            return Snapshot(server.revision, server.cluster_id, items)

        found: Snapshot = await self._call(act)
        return found

    async def put(self, key: str, value: bytes, lease: int = 0) -> int:
        return int(await self._call(lambda: self.server.write(self.name, (), [Put(key, value, lease)]), True))

    async def delete(self, key: str) -> int:
        return int(await self._call(lambda: self.server.write(self.name, (), [Delete(key)]), True))

    async def txn(self, guards: Sequence[Guard], ops: Sequence[Op]) -> TxnResult:
        check_txn(guards, ops)
        server = self.server

        def act() -> TxnResult:
            if not all(server.holds(guard) for guard in guards):
                return TxnResult(False, server.revision)
            return TxnResult(True, server.write(self.name, guards, ops))

        if self.line.transactions_to_drop:
            self.line.transactions_to_drop -= 1
            await VirtualClock(server.loop).sleep(REQUEST_TIMEOUT_S)
            raise Indeterminate("no answer")
        result: TxnResult = await self._call(act, True)
        return result

    async def watch(self, prefix: str, start_revision: int) -> AsyncGenerator[tuple[Change, ...]]:
        server = self.server
        watch = Watch(self, prefix, start_revision or server.revision + 1, missed=True)
        watch.broken = server.revision < watch.due - 1
        server.watches.append(watch)
        try:
            while True:
                changes = await watch.next()
                if changes is not None:
                    yield changes
        finally:
            if watch in server.watches:
                server.watches.remove(watch)

    async def grant(self, ttl_s: int) -> Grant:
        grant: Grant = await self._call(lambda: self.server.grant(ttl_s))
        return grant

    async def keepalive(self, lease_id: int) -> int:
        server = self.server

        def act() -> int:
            if lease_id not in server.leases:
                raise LeaseLost(lease_id)
            ttl_s = server.leases[lease_id][0]
            server.leases[lease_id] = ttl_s, server.loop.now + ttl_s
            return ttl_s

        return int(await self._call(act))

    async def revoke(self, lease_id: int) -> None:
        await self._call(lambda: self.server.end_lease(lease_id))

    async def time_to_live(self, lease_id: int) -> int:
        server = self.server

        def act() -> int:
            if lease_id not in server.leases:
                raise LeaseLost(lease_id)
            return int(server.leases[lease_id][1] - server.loop.now)

        return int(await self._call(act))

    async def has_revision(self, _key: str, revision: int) -> bool:
        return bool(await self._call(lambda: self.server.compacted <= revision <= self.server.revision))

    async def compact(self, revision: int) -> None:
        await self._call(lambda: revision > self.server.compacted and self.server.compact(revision))

    async def status(self) -> Status:
        server = self.server
        return Status("sim", "0", server.cluster_id, 1, 1, server.revision, 0)

    async def silent_members(self) -> tuple[str, ...]:
        return () if self.connected else ("etcd",)

    async def close(self) -> None:
        self.drop()

    def drop(self) -> None:
        """Cancel the watches of a process that has ended."""
        self.server.watches = [watch for watch in self.server.watches if watch.client is not self]
