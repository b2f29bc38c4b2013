"""A copy of all keys below a prefix, kept current by a watch and checked by a full read."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, suppress
from itertools import cycle

from fsm.ports import Clock
from orchestrator.store.port import Change, Compacted, KeyValue, Snapshot, Store, StoreChanged, Unavailable
from orchestrator.tasks.idle import IDLE_REREAD_S, Pace
from orchestrator.tasks.tasks import let_others_run, run_until_first_exit

_RETRY_S = 0.2
"""Retry delay after a failed read."""
_KEYS_PER_PERIOD = 2000
"""Above this many keys the audit period grows in proportion, to keep its share of CPU time constant."""
_AUDIT_PAUSE_FACTOR = 20
"""Minimum pause between full reads, as a multiple of the last read's duration."""
_CATCH_UP_S = 1.0
"""How long a watch may lag behind a full read before it counts as stalled."""
_KEYS_PER_SLICE = 10_000
"""Keys handled before yielding to the event loop: with their histories, 10,000 pools have hundreds of thousands."""
_CHANGES_PER_SLICE = 250
"""Changes from the watch that are delivered before yielding. A watch that has lagged gets 1,000 revisions at once."""


class Mirror:
    """Keeps ``{key: KeyValue}`` for a prefix and passes every change to one listener, in order.

    The initial read is delivered as changes too. After a compaction, or when the watch stalls (stays open but delivers
    nothing), a full read repairs the copy and the differences are delivered, deletions included. Such a deletion
    carries the revision of the read that found it.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        clock: Clock,
        repair_interval_s: float,
        on_changes: Callable[[tuple[Change, ...]], None] | None = None,
        sliced: bool = False,
        parts: Sequence[str] = (),
        always: Sequence[str] = (),
        pace: Pace | None = None,
    ) -> None:
        """A full read checks for missed watch events every ``repair_interval_s``.

        With `sliced`, a large first read is delivered in several calls, in key order, before `ready` is set. So is a
        large response of the watch, in whole revisions. If the copy is large, each check reads only one of the prefixes
        in `parts`, because etcd delays writes during a long read, and the small ones in `always`.
        """
        if repair_interval_s <= 0:
            raise ValueError(f"repair period {repair_interval_s} s must be positive")
        self._store = store
        self._prefix = prefix
        self._clock, self._pace = clock, pace or Pace()
        self.on_progress: Callable[[float], None] = lambda _now_s: None
        """Called for each response of the watch, even one without changes."""
        self._repair_interval_s = repair_interval_s
        self._on_changes, self._sliced = on_changes, sliced
        self._parts, self._always = cycle(parts or (prefix,)), always
        self._items: dict[str, KeyValue] = {}
        self._deleted_at: dict[str, int] = {}
        self._cluster_id: int | None = None
        self._synced_s = -math.inf
        self.revision = 0
        """Everything up to this revision is in the copy."""
        self.watched_since = 0
        """The revision of the last full read that replaced the copy. The watch has delivered all later changes."""
        self.foreign_revision = 0
        """The last revision that the watch has skipped, because it changed only keys outside the prefix; else 0."""
        self.ready = asyncio.Event()
        """Set after the first full read."""
        self.repairs = 0
        """How often a full read found the watch stalled."""
        self.reloads = 0
        """Full reads that replaced the copy: the first, and one after each compaction or repair."""

    def age(self, now: float) -> float:
        """Seconds since the store last confirmed that the copy was current; infinite before the first read.

        An idle watch is confirmed by progress notifications, so about 0.5 s is normal. A member that has lost quorum
        may keep sending them until it notices (about 4 s with etcd's default timers).
        """
        return now - self._synced_s

    def confirm(self, now: float) -> None:
        """Count the copy as current, because the watch, or another call on its connection, got a response."""
        self._synced_s = now
        self.on_progress(now)

    def get(self, key: str) -> KeyValue | None:
        return self._items.get(key)

    def items(self, prefix: str = "") -> tuple[KeyValue, ...]:
        """Return the mirrored entries whose key starts with `prefix`, sorted by key."""
        return tuple(self._items[key] for key in sorted(key for key in self._items if key.startswith(prefix)))

    def snapshot(self) -> dict[str, KeyValue]:
        """Return a point-in-time copy of all entries, by key."""
        return dict(self._items)

    async def run(self) -> None:
        """Keep the local copy in sync with etcd until cancelled. Raises `StoreChanged` or `Refused`; retries others."""
        while True:
            await self._reload()
            watch, audit = self._follow(self.revision + 1), self._audit()
            with suppress(Compacted):
                await run_until_first_exit({f"watch {self._prefix}": watch, f"audit {self._prefix}": audit})

    async def _read(self, prefix: str) -> Snapshot:
        """List `prefix`, retrying until etcd responds. Raises StoreChanged for a different or restored cluster."""
        while True:
            known_revision = self.revision  # the watch may advance while the read is in flight
            try:
                snapshot = await self._store.list(prefix)
            except Unavailable:
                await self._clock.sleep(_RETRY_S)
                continue
            break
        if self._cluster_id is None:
            self._cluster_id = snapshot.cluster_id
        if snapshot.cluster_id != self._cluster_id:
            raise StoreChanged(
                f"{self._prefix}: cluster {snapshot.cluster_id:x} answers, it was {self._cluster_id:x}; "
                "if that is intended, run 'bgplb store accept'"
            )
        if snapshot.revision < known_revision:
            raise StoreChanged(
                f"{self._prefix}: the store is at revision {snapshot.revision}, it was at {known_revision} before; "
                "if it was restored from a backup, run 'bgplb store accept'"
            )
        return snapshot

    async def _reload(self) -> None:
        requested_s = self._clock.now()
        snapshot = await self._read(self._prefix)
        if self._sliced and not self.ready.is_set() and len(snapshot.items) > _KEYS_PER_SLICE:
            changes: tuple[Change, ...] = ()
            async for part in self._slices(snapshot.items):
                self._apply(tuple(map(_as_change, part)))
        else:
            changes = _difference(self._items, snapshot)
        self.reloads += 1
        self.revision = self.watched_since = snapshot.revision
        self._synced_s = requested_s
        self._apply(changes)
        self.ready.set()

    async def _slices(self, items: Sequence[KeyValue]) -> AsyncIterator[Sequence[KeyValue]]:
        """Yield `items` in parts, and let other tasks run in between, above all the heartbeat."""
        for start in range(0, len(items), _KEYS_PER_SLICE):
            if start:
                await let_others_run(self._clock)
            yield items[start : start + _KEYS_PER_SLICE]

    async def _follow(self, start_revision: int) -> None:
        async with aclosing(self._store.watch(self._prefix, start_revision)) as stream:
            async for changes in stream:
                *earlier, last = _whole_revisions(changes) if self._sliced else (changes,)
                for part in earlier:
                    self._advance(part)
                    await let_others_run(self._clock)
                self.confirm(self._clock.now())
                self._advance(last)
        raise AssertionError(f"the watch of {self._prefix} ended without an error")

    def _advance(self, changes: tuple[Change, ...]) -> None:
        fresh = tuple(change for change in changes if change.mod_revision > self.revision)
        for change in fresh:
            if change.mod_revision > self.revision + 1:
                self.foreign_revision = change.mod_revision - 1
            self.revision = max(self.revision, change.mod_revision)
        self._apply(fresh)

    async def _audit(self) -> None:
        """Periodically compare the copy, or one part of it, with etcd. Returns when the watch has stalled."""
        took_s, size = 0.0, len(self._items)
        while True:
            await self._pace.rest(IDLE_REREAD_S)
            interval_s = self._repair_interval_s * max(1.0, size / _KEYS_PER_PERIOD)
            await self._clock.sleep(max(interval_s, _AUDIT_PAUSE_FACTOR * took_s))
            self._deleted_at.clear()
            began_s = self._clock.now()
            prefix = next(self._parts) if len(self._items) > _KEYS_PER_SLICE else self._prefix
            snapshot = await self._read(prefix)
            took_s, size = self._clock.now() - began_s, len(snapshot.items)
            if await self._has_stalled(snapshot, prefix):
                return
            for small in self._always if prefix != self._prefix else ():
                if await self._has_stalled(await self._read(small), small):
                    return

    async def _has_stalled(self, snapshot: Snapshot, prefix: str) -> bool:
        """Return whether the copy lags behind `snapshot` even after a wait, and count that as a repair."""
        if not await self._lags(snapshot, prefix):
            return False
        await self._clock.sleep(_CATCH_UP_S)
        stalled = await self._lags(snapshot, prefix)
        self.repairs += stalled
        return stalled

    async def _lags(self, snapshot: Snapshot, prefix: str) -> bool:
        """Return whether the local copy lacks a change in `snapshot`, a read of `prefix`. Later changes are ignored.

        Also true if the copy has a change that the snapshot should contain but does not: the store was restored, and
        its revision has since caught up.
        """
        present: set[str] = set()
        async for part in self._slices(snapshot.items):
            for kv in part:
                cached = self._items.get(kv.key)
                known_revision = self._deleted_at.get(kv.key, 0) if cached is None else cached.mod_revision
                if known_revision < kv.mod_revision or kv.mod_revision < known_revision <= snapshot.revision:
                    return True
                present.add(kv.key)
        absent = (key for key in self._items if key.startswith(prefix) and key not in present)
        return any(self._items[key].mod_revision <= snapshot.revision for key in absent)

    def _apply(self, changes: tuple[Change, ...]) -> None:
        for change in changes:
            if change.value is None:
                self._items.pop(change.key, None)
                self._deleted_at[change.key] = change.mod_revision
            else:
                self._items[change.key] = KeyValue(
                    change.key, change.value, change.create_revision, change.mod_revision, change.lease
                )
        if changes and self._on_changes is not None:
            self._on_changes(changes)


def _whole_revisions(changes: tuple[Change, ...]) -> Iterator[tuple[Change, ...]]:
    """Split `changes` into parts of about _CHANGES_PER_SLICE, never within a revision. There is at least one part."""
    start = 0
    for end in range(_CHANGES_PER_SLICE, len(changes)):
        if end - start >= _CHANGES_PER_SLICE and changes[end].mod_revision != changes[end - 1].mod_revision:
            yield changes[start:end]
            start = end
    yield changes[start:]


def _difference(items: dict[str, KeyValue], snapshot: Snapshot) -> tuple[Change, ...]:
    """Return the changes that turn `items` into `snapshot`: deletions first, then writes in revision order."""
    present = {kv.key for kv in snapshot.items}
    gone: Iterable[Change] = (Change(key, None, 0, snapshot.revision, 0) for key in sorted(items) if key not in present)
    written = sorted((kv for kv in snapshot.items if items.get(kv.key) != kv), key=lambda kv: (kv.mod_revision, kv.key))
    return (*gone, *map(_as_change, written))


def _as_change(kv: KeyValue) -> Change:
    return Change(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.lease)
