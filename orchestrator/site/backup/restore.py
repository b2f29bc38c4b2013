"""Puts a backup's files and etcd content on a new server. Every step can be repeated after an interruption.

The daemons' state directories are not restored. The edge starts with a new WireGuard key, which reaches the gateways
through etcd and shuts the old server out of the tunnels.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import aclosing, suppress
from datetime import datetime
from pathlib import Path
from typing import Literal

import msgspec

from dataplane.host import atomic_file
from fsm.keys import DesiredKey, SpecKey
from fsm.records.outages import OVERDUE_MS, Checkpoint
from orchestrator.site.backup.archive import MAX_VALUE_BYTES, Backup
from orchestrator.site.backup.owners import owner_ids
from orchestrator.site.install import InstallConflict
from orchestrator.site.join.access import KEYS, EtcdAccess
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import REGISTRY_DIR
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.identity.generation import FORMAT, Meta, continued_after, read_meta, with_revision
from orchestrator.store.port import MAX_TXN_OPS, CreatedAt, Put, Store
from orchestrator.store.schema.admission import MAX_EPOCH_LEAD
from orchestrator.store.schema.keys import POOL_KIND
from orchestrator.store.schema.records import RecordError, decode, encode

_POOL_PREFIXES = KEYS.prefix_of(SpecKey, POOL_KIND), KEYS.prefix_of(DesiredKey, "edge")
PROGRESS = "site/restore.json"
"""Within the configuration directory. `bgplb reset` deletes it with the site."""
EPOCHS_SKIPPED, EPOCHS_SKIPPED_PER_S = 10_000, 4
"""The epochs that the lost server may have allocated after the backup: a reserve, and a rate for the backup's age.

A move takes about three. The rate is bounded because BGP carries an epoch in a 32-bit metric.
"""


class Progress(msgspec.Struct, frozen=True):
    """The SHA-256 of the backup file that this host is restored from, and the step that is next."""

    digest: str
    step: Literal["files", "services", "done"] = "files"

    @classmethod
    def read(cls, etc: Path) -> Progress | None:
        """Return the progress of the last restore, or None. Raises OSError."""
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode(atomic_file.read(etc / PROGRESS), type=cls)
        return None

    def save(self, etc: Path) -> None:
        """Write it durably. Raises OSError."""
        (etc / PROGRESS).parent.mkdir(exist_ok=True)
        atomic_file.write(etc / PROGRESS, msgspec.json.encode(self))


def next_step(etc: Path, digest: str) -> str:
    """Return the step at which the restore of the file with this `digest` continues, or "" if it has not begun."""
    progress = Progress.read(etc)
    return progress.step if progress and progress.digest == digest else ""


def require_finished(etc: Path) -> None:
    """Raise InstallConflict if a restore was interrupted, because etcd may lack the site's data."""
    if (progress := Progress.read(etc)) is not None and progress.step != "done":
        raise InstallConflict("a restore was interrupted on this host; repeat 'bgplb restore' to complete it")


def write_files(etc: Path, backup: Backup) -> None:
    """Write the backup's files, and revoke its tokens, which may have been revoked or used up since. Raises OSError."""
    for name, entry in backup.files.items():
        path = etc / name
        if entry.data is None:
            path.mkdir(mode=0o700, exist_ok=True)
            os.chown(path, *owner_ids(entry))
            path.chmod(entry.mode)
        elif name != PROGRESS:
            atomic_file.write(path, entry.data, mode=entry.mode, owner=owner_ids(entry))
    (etc / REGISTRY_DIR).mkdir(mode=0o700, exist_ok=True)
    with (registry := Registry(etc / REGISTRY_DIR)).locked(offline=True) as records:
        for token in records.tokens.values():
            token.revoked = True
        registry.save(records)


async def load_etcd(backup: Backup, access: EtcdAccess, generation: str, now: datetime) -> None:
    """Fill a new etcd, before any orchestrator runs. Raises InstallConflict, RecordError and StoreError.

    The store's identity is written last. Until then the gateways reject the store, and a repeat loads it again.
    """
    async with aclosing(EtcdStore(access.endpoints, access.clock, access.tls)) as store:
        if (found := await store.get(KEYS.meta)) is None:
            await load_keys(store, backup, generation, now)
        elif not read_meta(found.value, found.key).restored_ms:
            text = "etcd holds data that is not from this backup; to replace it, repeat this with --force"
            raise InstallConflict(text)
    await access.add_users(backup.etcd.users)


async def load_keys(store: Store, backup: Backup, generation: str, now: datetime) -> None:
    """Write the backup's keys, and then the store's identity. Raises InstallConflict, RecordError and StoreError."""

    async def write(puts: list[Put]) -> int:
        if not (result := await store.txn([CreatedAt(KEYS.meta, 0)], puts)).succeeded:
            raise InstallConflict("an orchestrator has initialised etcd during the restore; repeat it with --force")
        return result.revision

    counter, meta = next_counter(backup, now), next_meta(backup, generation, now)
    revisions = [await write(puts) for puts in _batches(_restored_keys(backup))]
    meta = continued_after(meta, revisions[-1], meta.restored_ms)
    await write([Put(KEYS.epoch_counter, encode(counter)), Put(KEYS.meta, encode(meta))])


def _restored_keys(backup: Backup) -> dict[str, bytes]:
    """Return the keys to write, history and requests first and by time, because readers order them by revision."""
    keys = {key: value for key, value in backup.etcd.keys.items() if key not in (KEYS.epoch_counter, KEYS.meta)}
    keys |= {key: with_revision(keys[key], revision) for key, revision in backup.etcd.revisions.items() if key in keys}
    keys |= {key: _opened(value) for key, value in keys.items() if key.startswith(_POOL_PREFIXES)}
    # The site was watched until the backup, unless its leader had stopped. The header's time is rounded down.
    created_ms, watched_ms = int(backup.header.created.timestamp() + 1) * 1000, _time_ms(keys.get(KEYS.checkpoint, b""))
    keys[KEYS.checkpoint] = encode(Checkpoint(watched_ms if 0 < watched_ms < created_ms - OVERDUE_MS else created_ms))
    events = (key for key in keys if key.startswith((KEYS.histories_prefix, KEYS.requests_prefix)))
    return {key: keys[key] for key in sorted(events, key=lambda key: (_time_ms(keys[key]), key))} | keys


def _opened(value: bytes) -> bytes:
    """Return a pool's spec or command without its closed addresses. Their Services may be back since the backup."""
    with suppress(RecordError):
        record = decode(value, dict)
        for part in (record, record.get("services")):
            if isinstance(part, dict) and part.pop("closed", None):
                return encode(record)
    return value


class _Timed(msgspec.Struct):
    at_ms: int = 0


def _time_ms(value: bytes) -> int:
    with suppress(RecordError):
        return decode(value, _Timed).at_ms
    return 0


def next_counter(backup: Backup, now: datetime) -> int:
    """Return an epoch counter above all that the lost server, or an earlier restore of this backup, has allocated.

    Nobody can be asked: the edge's record of them was lost with the server.
    """
    age_s = max(0, int((now - backup.header.created).total_seconds()))
    return backup.etcd.epoch() + EPOCHS_SKIPPED + min(age_s * EPOCHS_SKIPPED_PER_S, MAX_EPOCH_LEAD)


def next_meta(backup: Backup, generation: str, now: datetime) -> Meta:
    """Return the restored store's identity, which daemons prefer to that of any earlier server of the site."""
    old = backup.etcd.meta()
    return Meta(
        generation,
        f"{now:%Y-%m-%dT%H:%M:%SZ}",
        (old.generation, *old.accepts) if old else (),
        format=old.format if old else FORMAT,
        restored_ms=max(int(now.timestamp() * 1000), old.restored_ms + 1 if old else 1),
    )


def _batches(keys: Mapping[str, bytes]) -> Iterator[list[Put]]:
    batch, size = list[Put](), 0
    for key, value in keys.items():
        if len(batch) == MAX_TXN_OPS or size + len(key) + len(value) > MAX_VALUE_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(Put(key, value))
        size += len(key) + len(value)
    if batch:
        yield batch
