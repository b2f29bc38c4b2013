"""Store identity: detects that etcd was replaced, wiped or restored from a backup.

A store's generation is a UUID under the key `meta`. Each daemon saves the generation, the cluster id and the highest
revision it has seen, and rejects a store that differs or went backwards, because fencing epochs would be reused. `bgplb
store accept` gives such a store a new generation, which lists the ones that it succeeds. `bgplb restore` does the same
for a rebuilt server, and also records the time, because it cannot know the generations that came after its backup.

A store in a newer format than this version reads is rejected in the same way, and cannot be accepted.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

import msgspec

from fsm.ports import Clock
from fsm.records import SCHEMA
from orchestrator.store.port import Change, KeyValue, Store, StoreChanged, Unavailable
from orchestrator.store.schema.keys import Keys
from orchestrator.store.schema.records import RecordError, UnsupportedFormat, decode, encode, require_supported
from orchestrator.tasks.idle import IDLE_REREAD_S, Pace
from orchestrator.tasks.periodic import Periodic

FORMAT = 2
"""The version of the key layout, as `SCHEMA` is of each record. See `orchestrator.migrations.store`."""

SAVE_INTERVAL_S = 10.0
"""Interval for saving the revision. After a restart, a restore of a backup younger than this goes unnoticed."""

ACCEPT_HINT = "'bgplb store accept' on the server or an orchestrator makes it usable, if this is intended"
REPLACED = "the store was replaced by an accepted one; reading it again"


@dataclass(frozen=True, slots=True)
class Meta:
    """The record in etcd's `meta` key, which identifies the store by a UUID (`generation`).

    `accepts` lists the earlier generations that this one replaces. `created` is an RFC 3339 time.
    """

    generation: str
    created: str = ""
    accepts: tuple[str, ...] = ()
    schema: int = SCHEMA
    format: int = 1
    """The key layout."""
    restored_ms: int = 0
    """When `bgplb restore` last rebuilt the site, as Unix time; 0 if never. A later restore replaces all before it."""
    revision_offsets: tuple[tuple[int, int], ...] = ()
    """(etcd revision, offset of all later ones), oldest first; see `site_revision`."""


@dataclass(frozen=True, slots=True)
class _Format:
    """The version fields of etcd's `meta` key, which can be decoded whatever the store's format."""

    format: int = 1
    schema: int = SCHEMA


def read_meta(data: bytes, key: str) -> Meta:
    """Raises UnsupportedFormat if the format is too new for this release, and RecordError if the record is corrupt."""
    require_format(data, key)
    return decode(data, Meta, key)


def require_format(data: bytes, key: str) -> None:
    """Raise UnsupportedFormat if the `meta` record declares a format too new for this release. Corrupt data passes."""
    require_supported(data, key)
    try:
        version = decode(data, _Format, key).format
    except RecordError:
        return
    if version > FORMAT:
        reason = f"the store has format {version}, this version reads formats up to {FORMAT}; update bgplb"
        raise UnsupportedFormat(key, reason)


async def check_format(store: Store, keys: Keys) -> None:
    """Raise UnsupportedFormat if the data format in etcd is too new for this release, or StoreError on failure."""
    if kv := await store.get(keys.meta):
        require_format(kv.value, kv.key)


@dataclass(frozen=True, slots=True)
class SavedIdentity:
    """What a daemon saves on disk about its etcd store, to detect that the store was replaced or restored.

    `cluster_id` is 0 before first contact. `generation` is the store's UUID, empty until a leader has assigned one.
    `born_revision` is the revision at which an edge without saved state first connected (else 0); desired state written
    up to then was not meant for that edge. `went_back` records a revision rollback, so that the store stays rejected
    even after its revision catches up.
    """

    cluster_id: int = 0
    generation: str = ""
    revision: int = 0
    born_revision: int = 0
    went_back: bool = False
    schema: int = SCHEMA
    restored_ms: int = 0
    """That of the store's `Meta`."""


def compare(saved: SavedIdentity, meta: Meta | None, cluster_id: int, revision: int) -> SavedIdentity | str:
    """Check the etcd store's UUID, cluster id and revision against those that the daemon saved (`saved`).

    Returns the updated values to save, or the reason to reject the store.
    """
    generation, restored_ms = (meta.generation, meta.restored_ms) if meta else ("", 0)
    adopted = SavedIdentity(cluster_id, generation, revision, restored_ms=restored_ms)
    if not saved.cluster_id:
        return adopted
    succeeds = meta is not None and (saved.generation in meta.accepts or restored_ms > saved.restored_ms)
    if succeeds and generation != saved.generation:
        return adopted
    if saved.generation and generation != saved.generation:
        reason = f"is of generation {generation}" if meta else "has no generation: it is new, or was emptied"
        return f"the store {reason}; expected generation {saved.generation}; {ACCEPT_HINT}"
    if cluster_id != saved.cluster_id:
        return f"the store is cluster {cluster_id:x}; expected cluster {saved.cluster_id:x}; {ACCEPT_HINT}"
    if revision < saved.revision or saved.went_back:
        return f"the store went back; it is at revision {revision}, and was at {saved.revision} before; {ACCEPT_HINT}"
    return replace(saved, generation=generation, revision=revision, restored_ms=restored_ms)


class StoreIdentity:
    """Tracks the etcd store's cluster id, UUID and revision, so that a daemon rejects a replaced or restored store.

    `save` persists these and returns an error message or "". `readable_prefix` is any key prefix that the daemon may
    read. `is_stateless` returns True if the daemon lacks the saved state with which it rejects stale routing changes.
    """

    def __init__(
        self,
        keys: Keys,
        readable_prefix: str,
        saved: SavedIdentity | None = None,
        save: Callable[[SavedIdentity], Awaitable[str]] | None = None,
        is_stateless: Callable[[], bool] = lambda: False,
    ) -> None:
        self._keys, self._readable_prefix, self._save, self._is_stateless = keys, readable_prefix, save, is_stateless
        self._current = saved or SavedIdentity()
        if is_stateless():  # the fencing state is gone, so the saved first-contact revision no longer applies
            self._current = replace(self._current, born_revision=0)
        self._highest_revision = self._current.revision
        self._saved = self.current
        self.refusal = ""
        """Why the connected store is rejected; empty if it is accepted."""
        self.unsupported: UnsupportedFormat | None = None
        """Set while the reason for `refusal` is data of a newer version."""
        self._meta_key = keys.meta
        self._leader_prefixes = keys.specs_prefix, keys.machines_prefix, keys.desired_all_prefix
        self.save_error = ""
        """Why the identity could not be saved; empty if it was."""
        self.adoptions = 0
        """How often a replacement store was accepted. Each time invalidates everything cached from the old one."""
        self.checks = 0
        """The number of completed identity checks."""
        self._successor = ""

    @property
    def current(self) -> SavedIdentity:
        """The etcd store's cluster id, UUID and highest seen revision. Built on demand: every heartbeat changes it."""
        if self._highest_revision != self._current.revision:
            self._current = replace(self._current, revision=self._highest_revision)
        return self._current

    @current.setter
    def current(self, saved: SavedIdentity) -> None:
        self._current, self._highest_revision = saved, saved.revision

    @property
    def generation(self) -> str:
        """The UUID that identifies the etcd store this daemon uses; empty until a leader has initialised the store."""
        return self._current.generation

    @property
    def latest_generation(self) -> str:
        """Like `generation`, but it also follows a `bgplb store accept` that did not interrupt this daemon."""
        return self._successor or self.generation

    async def verify(self, store: Store) -> bool:
        """Check that etcd was not replaced or restored and has a supported format; return whether it may be used.

        If so, save its cluster id, UUID and revision; otherwise put the reason in `refusal`. A daemon trusts the first
        store that it sees, and a replacement approved with `bgplb store accept`. Raises StoreError, RecordError.
        """
        before = self.current  # `observe_revision` may record a newer revision while the reads are in flight
        kv = await store.get(self._keys.meta)
        try:
            meta = read_meta(kv.value, kv.key) if kv is not None else None
            if self.unsupported is not None and (record := await store.get(self.unsupported.key)):
                require_supported(record.value, record.key)
        except UnsupportedFormat as error:
            self.checks += 1
            self._reject(error)
            return False
        snapshot = await store.list(self._readable_prefix)
        self.checks += 1
        self.unsupported = None
        verdict = compare(before, meta, snapshot.cluster_id, snapshot.revision)
        if isinstance(verdict, str):
            self.refusal = verdict
            if snapshot.cluster_id == before.cluster_id and snapshot.revision < before.revision:
                self.current = replace(self.current, went_back=True)
            await self.persist()
            return False
        self.refusal = ""
        if self._is_stateless() and not verdict.born_revision:
            verdict = replace(verdict, born_revision=snapshot.revision)
        if before.cluster_id and (
            verdict.cluster_id != before.cluster_id
            or verdict.revision < before.revision
            or before.generation not in ("", verdict.generation)
        ):
            self.adoptions += 1
        else:
            verdict = replace(verdict, revision=max(verdict.revision, self.current.revision))
        self.current, self._successor = verdict, ""
        await self.persist()
        return True

    def check_changes(self, changes: Iterable[Change]) -> None:
        """Reject the store and raise StoreChanged if a watch event holds data in a format too new for this release.

        Keys that agents and operators can write are exempt: they must not be able to stop the orchestrators.
        """
        try:
            for change in changes:
                if change.value is not None and change.key == self._meta_key:
                    require_format(change.value, change.key)
                elif change.value is not None and change.key.startswith(self._leader_prefixes):
                    require_supported(change.value, change.key)
        except UnsupportedFormat as error:
            raise self._reject(error) from error

    def _reject(self, error: UnsupportedFormat) -> StoreChanged:
        self.unsupported, self.refusal = error, str(error)
        return StoreChanged(self.refusal)

    def observe_revision(self, revision: int) -> None:
        """Update the highest etcd revision seen, used to detect a restore. Does nothing while the store is rejected."""
        if revision > self._highest_revision and not self.refusal:
            self._highest_revision = revision

    async def persist(self) -> None:
        """Save the store's cluster id, UUID and revision to disk if they changed. The next call retries a failure.

        Until then, a restarted daemon could miss a restore from backup.
        """
        saved = self.current
        if self._save is not None and saved != self._saved:
            self.save_error = await self._save(saved)
            if not self.save_error:
                self._saved = saved

    async def maintain(self, store: Store, clock: Clock, pace: Pace | None = None) -> None:
        """Periodically check the store's format and save its latest revision to disk. Raises Refused, StoreChanged."""
        async for job in Periodic(clock, SAVE_INTERVAL_S, pace, IDLE_REREAD_S, at_once=False, background=True):
            try:
                with suppress(Unavailable):
                    await self._reread_meta(store)
                    await self.load_generation(store)
            except UnsupportedFormat as error:
                raise self._reject(error) from error
            await self.persist()
            job.idle_s = 0.0 if self.save_error else IDLE_REREAD_S  # the error shows until a retry succeeds

    async def _reread_meta(self, store: Store) -> None:
        if kv := await store.get(self._keys.meta):
            require_format(kv.value, kv.key)
            with suppress(RecordError):
                meta = decode(kv.value, Meta, kv.key)
                self._successor = meta.generation if self.generation in meta.accepts else ""

    async def load_generation(self, store: Store) -> bool:
        """Read the store's generation UUID from the `meta` key if it is unknown. Returns whether it is known now."""
        if not self.generation:
            kv = await store.get(self._keys.meta)
            if kv is None:
                return False
            meta = decode(kv.value, Meta, kv.key)
            self.current = replace(self.current, generation=meta.generation, restored_ms=meta.restored_ms)
        return True


class _Restored(msgspec.Struct):
    revision: int = 0


def continued_after(meta: Meta, revision: int, now_ms: int) -> Meta:
    """Return the identity of a restored store, whose new history begins after the etcd revision `revision`."""
    offset = max(now_ms * 1000, site_revision(meta, revision))
    return replace(meta, revision_offsets=(*meta.revision_offsets, (revision, offset)))


def site_revision(meta: Meta | None, revision: int) -> int:
    """Convert an etcd revision.

    Site revisions order the history and, unlike etcd's revisions, keep growing across a restore.
    They equal etcd's until the first restore. From then on an offset is added: the time of the restore in microseconds,
    which exceeds every revision of the lost store and is still exact in a JSON number. Restored transitions keep
    theirs.
    """
    offsets = meta.revision_offsets if meta else ()
    return revision + max((offset for after, offset in offsets if revision > after), default=0)


def entry_revision(meta: Meta | None, entry: KeyValue) -> int:
    """Return the site revision at which a transition was first stored."""
    if meta is not None and meta.restored_ms:
        with suppress(RecordError):
            if original := decode(entry.value, _Restored).revision:
                return original
    return site_revision(meta, entry.mod_revision)


def with_revision(value: bytes, revision: int) -> bytes:
    """Return a stored transition that keeps `revision` in another store. An unreadable one is left as it is."""
    with suppress(RecordError):
        return encode(decode(value, dict) | {"revision": revision})
    return value
