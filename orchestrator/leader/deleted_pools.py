"""Keeps a deleted pool's state transition history in etcd for a retention period, and then removes it.

The entries stay under their keys, and a tombstone points to the last one. A new pool of the same name starts its
sequence numbers beyond the old pool's, so the two histories neither mix nor overwrite each other.
"""

from fsm.keys import HistoryKey, SpecKey
from fsm.pool.core import Step
from fsm.pool.effects import Write
from fsm.records import DeletedPool
from fsm.records.outages import MAX_OUTAGES, OUTAGE_TYPE
from orchestrator.leader.transactions import MAX_HISTORY_ENTRIES, Batch
from orchestrator.store.cache import StoreCache
from orchestrator.store.schema.keys import DELETED_POOL_KIND

RETENTION_MS = 30 * 24 * 3600 * 1000
MAX_DELETED_POOLS = 1000
"""Beyond this number the oldest histories expire early: every orchestrator holds them in memory."""
WRITES_PER_BATCH = 100


def final_writes(step: Step, wall_ms: int) -> list[Write]:
    """Return the writes that store the last history entries and the tombstone of the pool that `step` deletes.

    Only pools have tombstones. The history of another type is deleted with its record.
    """
    record = step.record
    if record.type != "pool":
        return []
    entries = [Write(HistoryKey(*record.id, entry.seq), entry) for entry in step.entries]
    outages = record.uptime.count if record.uptime else 0
    tombstone = DeletedPool(record.name, record.seq, wall_ms + RETENTION_MS, outages=outages)
    return [*entries, Write(SpecKey(DELETED_POOL_KIND, f"{record.name}.{record.seq}"), tombstone)]


def initial_seq(cache: StoreCache, name: str) -> int:
    """Return a new pool's starting history sequence number: beyond any deleted pool of the same name, or else 0."""
    tombstones = cache.deleted_pools().values()
    return max((old.seq + MAX_HISTORY_ENTRIES for old in tombstones if old.name == name), default=0)


def outage_count(cache: StoreCache, name: str) -> int:
    """Return how many outages deleted pools of this name had, so that a new one does not overwrite the latest."""
    return max((old.outages for old in cache.deleted_pools().values() if old.name == name), default=0)


def expire(cache: StoreCache, wall_ms: int) -> list[Batch]:
    """Return batches that remove the oldest deleted pool's history, then its tombstone, if it is due for removal.

    It is due after RETENTION_MS or beyond MAX_DELETED_POOLS. Removing one history per pass avoids delaying failovers.
    """
    tombstones = cache.deleted_pools()
    if not tombstones:
        return []
    key, oldest = min(tombstones.items(), key=lambda item: item[1].expires_ms)
    if oldest.expires_ms > wall_ms and len(tombstones) <= MAX_DELETED_POOLS:
        return []
    # The store may hold a later pool of this name that reuses these numbers.
    in_use = [other.seq for other in tombstones.values() if other.name == oldest.name and other is not oldest]
    if live := cache.pools.get(oldest.name):
        in_use.append(live.seq)
    unused = set(_retained_seqs(oldest.seq)).difference(*map(_retained_seqs, in_use))
    writes = [Write(HistoryKey("pool", oldest.name, seq), None) for seq in sorted(unused)]
    if not in_use:
        writes += [Write(HistoryKey(OUTAGE_TYPE, oldest.name, slot), None) for slot in range(MAX_OUTAGES)]
    writes.append(Write(SpecKey(DELETED_POOL_KIND, key), None))
    return [Batch(tuple(writes[start : start + WRITES_PER_BATCH])) for start in range(0, len(writes), WRITES_PER_BATCH)]


def _retained_seqs(last: int) -> range:
    return range(max(1, last - MAX_HISTORY_ENTRIES + 1), last + 1)
