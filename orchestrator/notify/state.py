"""What has been reported and what still waits for delivery. It outlives restarts and changes of the leader.

Every orchestrator keeps the state in a file, so that it can report the loss of etcd, and shares it through etcd. Of two
copies the one with the higher version wins. The state names receivers, but holds no URL and nothing derived from one.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import structlog

from orchestrator.daemon import state_file
from orchestrator.notify.changes import Snapshot
from orchestrator.notify.events import Event
from orchestrator.store.port import KeyValue, ModifiedAt, Put, Store, StoreError
from orchestrator.store.schema.key_text import MAX_VALUE_BYTES
from orchestrator.store.schema.records import RecordError, decode, encode

FILE = "notifications.json"
MAX_QUEUED = 20
MAX_AGE_MS = 24 * 3_600_000
"""A message that could not be delivered for this long is dropped."""
WRITE_TIMEOUT_S = 1.0


@dataclass(frozen=True, slots=True)
class QueuedEvent:
    """A message and the receivers that have not got it yet."""

    event: Event
    at_ms: int
    receivers: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Delivery:
    """A receiver's last success, and the error and the number of dropped messages since then."""

    delivered_ms: int = 0
    error: str = ""
    dropped: int = 0


@dataclass(frozen=True, slots=True)
class State:
    """`sender` is the orchestrator that reports, and `sent_ms` are the times of the latest messages."""

    version: int = 0
    sender: str = ""
    reported: Snapshot = field(default_factory=Snapshot)
    sent_ms: tuple[int, ...] = ()
    queue: tuple[QueuedEvent, ...] = ()
    deliveries: Mapping[str, Delivery] = field(default_factory=dict)
    schema: int = 1

    def waiting_for(self, receiver: str) -> list[Event]:
        """Return the messages that a receiver has not got, oldest first."""
        return [queued.event for queued in self.queue if receiver in queued.receivers]

    def after_attempt(self, receiver: str, event_id: str, error: str, now_ms: int, *, drop: bool = False) -> "State":
        """Return the state after a delivery, which succeeded if `error` is empty. `drop` gives a failed one up."""
        before = self.deliveries.get(receiver, Delivery())
        delivery = replace(before, error=error, dropped=before.dropped + drop) if error else Delivery(now_ms)
        deliveries = {**self.deliveries, receiver: delivery}
        if error and not drop:
            return replace(self, deliveries=deliveries)
        queue = (
            replace(queued, receivers=tuple(name for name in queued.receivers if name != receiver))
            if queued.event.id == event_id
            else queued
            for queued in self.queue
        )
        return replace(self, queue=tuple(queued for queued in queue if queued.receivers), deliveries=deliveries)

    def pruned(self, receivers: Collection[str], now_ms: int) -> "State":
        """Return the state without removed receivers, and without the messages that are too old or too many."""
        queue = [replace(each, receivers=tuple(n for n in each.receivers if n in receivers)) for each in self.queue]
        deliveries = {name: delivery for name, delivery in self.deliveries.items() if name in receivers}
        queue = [queued for queued in queue if queued.receivers]
        while queue and (
            now_ms - queue[0].at_ms > MAX_AGE_MS
            or len(queue) > MAX_QUEUED
            or (len(queue) > 1 and len(encode(queue)) > MAX_VALUE_BYTES // 4)
        ):
            for name in queue.pop(0).receivers:
                before = deliveries.get(name, Delivery())
                deliveries[name] = replace(before, dropped=before.dropped + 1)
        return replace(self, queue=tuple(queue), deliveries=deliveries)


class SharedState:
    """Keeps a `State` in a local file and under the etcd key `key`. `cached` returns that key from the local cache."""

    def __init__(self, file: Path, store: Store, key: str, cached: Callable[[], KeyValue | None]) -> None:
        self._file, self._store, self._key, self._cached = file, store, key, cached
        self._revision = self._stored_version = 0
        self._log = structlog.get_logger()
        self._lock = asyncio.Lock()
        try:
            self.value = state_file.load(file, State, State())
        except state_file.StateFileError as error:
            self._log.warning("notification state ignored", reason=str(error))
            self.value = State()
        self._saved_version = self.value.version

    def refresh(self) -> None:
        """Adopt etcd's copy if it has changed and is at least as new. An unreadable one is overwritten later."""
        stored = self._cached()
        if stored is None:
            self._revision = self._stored_version = 0
        elif stored.mod_revision != self._revision:
            self._revision, self._stored_version = stored.mod_revision, 0
            with suppress(RecordError):
                remote = decode(stored.value, State, self._key)
                self._stored_version = remote.version
                if remote.version >= self.value.version:
                    self.value = remote

    def update(self, state: State, *, durable: bool = True) -> None:
        """Replace the state. Unless it is `durable`, the change is not worth a write."""
        if state != self.value:
            self.value = replace(state, version=self.value.version + durable)

    async def save(self, *, etcd: bool) -> None:
        """Write the state to the copies that are behind. A failure never blocks a delivery: the next call retries."""
        async with self._lock:
            state = self.value
            if state.version != self._saved_version:
                self._saved_version = state.version
                try:
                    await asyncio.to_thread(state_file.save, self._file, state)
                except state_file.StateFileError as error:
                    self._log.warning("notification state not saved", reason=str(error))
            if etcd and state.version > self._stored_version and len(data := encode(state)) <= MAX_VALUE_BYTES:
                with suppress(StoreError, TimeoutError):
                    async with asyncio.timeout(WRITE_TIMEOUT_S):
                        result = await self._store.txn([ModifiedAt(self._key, self._revision)], [Put(self._key, data)])
                    if result.succeeded:
                        self._revision, self._stored_version = result.revision, state.version
