"""Commits the leader's writes as etcd transactions, each guarded by its leadership.

A batch is atomic. Its outcome is either `Committed`, with the revision, or `Failed`.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from fsm.keys import CounterKey, HistoryKey, MachineId, MachineKey
from fsm.pool.effects import Committed, Failed, FailureKind, Outcome, Write
from fsm.records import EdgePool, GatewayEgress, PoolSpec, ServiceChange, TunnelConfig
from fsm.records.address_lists import PackedList
from fsm.records.claims import ClaimBucket
from fsm.records.gateway_filters import GatewayFilter
from orchestrator.store.port import (
    MAX_TXN_OPS,
    Delete,
    DeletePrefix,
    Guard,
    Indeterminate,
    ModifiedAt,
    Op,
    Put,
    Refused,
    Store,
    StoreError,
)
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import encode


@dataclass(frozen=True, slots=True)
class Batch:
    """Writes that are committed atomically.

    `machine` is the state machine being updated, if any; its record must still be at `base_revision` (0 if absent).
    `more` means that some writes did not fit or can wait, so the state machine must be reconciled again.
    """

    writes: tuple[Write, ...]
    machine: MachineId | None = None
    base_revision: int = 0
    epoch: int = 0
    seq: int = 0
    more: bool = False
    unchanged: tuple[tuple[str, int], ...] = ()
    """Other keys that must still be at these revisions (0: absent)."""
    service_change: ServiceChange | None = None
    """What the batch adds to the history of the pool's service, to be logged once it is committed."""

    @property
    def last_epoch(self) -> int:
        """The highest epoch that the batch allocates or reserves for failovers; 0 if none."""
        allocated = (write.value for write in self.writes if isinstance(write.key, CounterKey))
        return max((epoch for epoch in allocated if isinstance(epoch, int)), default=0)

    @property
    def deletes_record(self) -> bool:
        return any(isinstance(write.key, MachineKey) and write.value is None for write in self.writes)


MAX_HISTORY_ENTRIES = 200
"""History entries kept per state machine."""

PREFIXES_PER_OP = 200
"""Tunnel configurations and allow-lists can be long. Counting prefixes keeps a transaction below etcd's 1.5 MiB."""

GUARD_FAILED = "transaction conflict: concurrent write or leadership lost"


def operations(keys: Keys, write: Write) -> list[Op]:
    """Return the etcd put or delete for a write, plus the deletion of the history that it rotates out or ends."""
    key = keys.path(write.key)
    op = Delete(key) if write.value is None else Put(key, encode(write.value))
    if isinstance(key_ref := write.key, HistoryKey) and key_ref.seq > MAX_HISTORY_ENTRIES and write.value is not None:
        return [op, Delete(keys.history(key_ref.type, key_ref.name, key_ref.seq - MAX_HISTORY_ENTRIES))]
    if isinstance(key_ref, MachineKey) and _ends_history(write):
        return [op, DeletePrefix(keys.history_prefix(key_ref.type, key_ref.name))]
    return [op]


def _ends_history(write: Write) -> bool:
    """Whether a write deletes a state machine together with its history. Only a pool's history outlives it."""
    return write.value is None and isinstance(write.key, MachineKey) and write.key.type != "pool"


def chunks(batches: Iterable[Batch]) -> list[list[Batch]]:
    """Group batches so that each group fits one transaction. An oversized batch is put alone and fails on commit."""
    groups: list[list[Batch]] = []
    remaining = 0
    for batch in batches:
        need = max(sum(map(_op_count, batch.writes)), len(batch.unchanged) + 1)
        if not groups or need > remaining:
            groups.append([])
            remaining = MAX_TXN_OPS - 2  # the guards on the leader key and the epoch counter
        groups[-1].append(batch)
        remaining -= need
    return groups


def _op_count(write: Write) -> int:
    """How many store operations a write consists of, or counts as because of its length."""
    if isinstance(write.key, HistoryKey):
        return 2 if write.key.seq > MAX_HISTORY_ENTRIES and write.value is not None else 1
    if isinstance(write.value, PackedList):
        return MAX_TXN_OPS  # a transaction of its own
    if isinstance(write.value, ClaimBucket):  # a claim is about as long as ten prefixes
        return 1 + 10 * len(write.value.claims) // PREFIXES_PER_OP
    if isinstance(write.value, TunnelConfig):
        return 1 + len(write.value.accept) // PREFIXES_PER_OP
    if isinstance(snat := write.value, GatewayEgress):  # a holder is about as long as three prefixes
        reserved = len(snat.reserved.prefixes) + len(snat.reserved.hosts) if snat.reserved else 0
        listed = len(snat.tenants) + len(snat.released) + len(snat.unverified) + reserved
        return 1 + (listed + 3 * len(snat.holders)) // PREFIXES_PER_OP
    if isinstance(write.value, EdgePool | PoolSpec | GatewayFilter):
        mappings = write.value.port_mappings  # without its lists, one is about as long as five prefixes
        listed = sum(5 + len(each.sources) + len(each.deny) + 3 * len(each.lists) for each in mappings)
        listed += 3 * len(write.value.portable) if isinstance(write.value, EdgePool) else 0
        return 1 + listed // PREFIXES_PER_OP
    return 2 if _ends_history(write) else 1


class TransactionWriter:
    """Commits batches of writes to the store."""

    def __init__(self, store: Store, keys: Keys) -> None:
        self._store = store
        self._keys = keys

    async def commit(self, batches: Sequence[Batch], guard: Guard, counter_revision: int) -> tuple[Outcome, ...]:
        """Commit the batches in one transaction; returns one outcome per batch, either all `Committed` or all `Failed`.

        `guard` proves leadership. If epochs are allocated, the counter's mod_revision must still be `counter_revision`.
        """
        try:
            guards, ops = self._transaction(batches, guard, counter_revision)
        except (ValueError, TypeError, RecursionError) as error:
            return _failed(batches, FailureKind.PERMANENT, f"can't be written: {error}")
        try:
            result = await self._store.txn(guards, ops)
        except Indeterminate as error:
            return await self._read_back(batches, ops, str(error))
        except (Refused, ValueError) as error:  # rejected by etcd or the client: too large, or a duplicate key
            return _failed(batches, FailureKind.PERMANENT, str(error))
        except StoreError as error:
            return _failed(batches, FailureKind.RETRYABLE, str(error))
        if not result.succeeded:
            return _failed(batches, FailureKind.RETRYABLE, GUARD_FAILED, conflict=True)
        return _committed(batches, result.revision)

    def _transaction(
        self, batches: Sequence[Batch], guard: Guard, counter_revision: int
    ) -> tuple[list[Guard], list[Op]]:
        """Build the guards and operations. Raises ValueError or TypeError if a key or value cannot be encoded."""
        guards: list[Guard] = [guard]
        ops: list[Op] = []
        counter_ops: list[Op] = []
        for batch in batches:
            if batch.machine:
                guards.append(ModifiedAt(self._keys.machine(*batch.machine), batch.base_revision))
            guards += [ModifiedAt(key, revision) for key, revision in batch.unchanged]
            for write in batch.writes:
                if isinstance(write.key, CounterKey):
                    counter_ops = operations(self._keys, write)  # the last value is the highest
                else:
                    ops += operations(self._keys, write)
        if counter_ops:
            guards.append(ModifiedAt(self._keys.epoch_counter, counter_revision))
        return guards, ops + counter_ops

    async def _read_back(self, batches: Sequence[Batch], ops: Sequence[Op], reason: str) -> tuple[Outcome, ...]:
        """Determine whether an unacknowledged transaction was applied, by reading back one of its keys.

        A pool record is preferred because it names its writer; a new leader could write identical values to other keys.
        """
        puts = [op for op in ops if isinstance(op, Put)]
        if not puts:
            return _failed(batches, FailureKind.RETRYABLE, reason)
        sample = next((put for put in puts if put.key.startswith(self._keys.machines_prefix)), puts[0])
        try:
            kv = await self._store.get(sample.key)
        except StoreError as error:
            return _failed(batches, FailureKind.RETRYABLE, f"{reason}; reading back: {error}")
        if kv is not None and kv.value == sample.value:
            return _committed(batches, kv.mod_revision)
        return _failed(batches, FailureKind.RETRYABLE, reason)


def _committed(batches: Sequence[Batch], revision: int) -> tuple[Outcome, ...]:
    return tuple(Committed(str(b.machine or ""), b.epoch, b.seq, revision) for b in batches)


def _failed(batches: Sequence[Batch], kind: FailureKind, reason: str, conflict: bool = False) -> tuple[Outcome, ...]:
    return tuple(Failed(str(b.machine or ""), b.epoch, b.seq, kind, reason, conflict) for b in batches)
