"""Gives an orchestrator its manifests: those in its folder, or those in etcd while the servers share them.

A server that was away has an outdated folder, with which it would undo the others' changes as the leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from dataplane import nesting
from dataplane.host import atomic_file
from fsm.records.host import HostWarning
from orchestrator.config.problems import Problem
from orchestrator.config.schema import UnknownSchema
from orchestrator.leader.intent import IntentReconciler
from orchestrator.manifests import shared
from orchestrator.manifests.folder import POLL_MS, IntentFolder
from orchestrator.manifests.loader import Intent, ParseCache, read_intent
from orchestrator.manifests.shared import SECRET_WARNINGS_FILE
from orchestrator.process.process import wait_first
from orchestrator.store.port import Change

SOURCE = "the shared manifests in etcd"
_ENROLLER_WARNINGS_FILE = Path("/run/bgplb-enroller/..data/warnings.json")
"""In the chart's pods. The kubelet keeps the file in `..data`, and only a symlink beside that."""

Submit = Callable[[Intent], Awaitable[None]]


class ManifestSource:
    """Follows the folder or etcd's `key`, whichever the configuration directory `etc` selects."""

    def __init__(self, etc: Path | None, key: str, reconciler: IntentReconciler) -> None:
        self._etc, self._key, self._reconciler = etc, key, reconciler
        self._value: bytes | None = None
        self._changed, self._exists = asyncio.Event(), asyncio.Event()
        self.is_shared = False

    def on_changes(self, changes: Iterable[Change]) -> None:
        """Note a new value. Until it is parsed, the previous manifests must not overwrite specs that are newer."""
        for change in changes:
            if change.key == self._key:
                self._value = change.value
                self._reconciler.outdated = self.is_shared
                self._changed.set()
                (self._exists.clear if change.value is None else self._exists.set)()

    async def run(self, folder: IntentFolder, store_read: asyncio.Event, submit: Submit) -> None:
        """Submit the manifests at the start and after each change, until cancelled."""
        if self._etc is None:
            await _follow_folder(folder, submit)
            return
        while True:
            self.is_shared = shared.is_enabled(self._etc)
            follow = self._follow_etcd(folder, store_read, submit) if self.is_shared else _follow_folder(folder, submit)
            await wait_first(
                asyncio.create_task(follow, name="manifests"),
                asyncio.create_task(self._until_switched(self._etc, folder), name="manifest source"),
            )
            self._reconciler.clear()  # what the other source lacks was not deleted

    async def _until_switched(self, etc: Path, folder: IntentFolder) -> None:
        while shared.is_enabled(etc) == self.is_shared:
            if not self.is_shared:
                await self._exists.wait()  # a single server does not poll
            await folder.clock.sleep(POLL_MS / 1000)

    async def _follow_etcd(self, folder: IntentFolder, store_read: asyncio.Event, submit: Submit) -> None:
        cache = ParseCache()
        await store_read.wait()
        while True:
            self._changed.clear()
            intent = await asyncio.to_thread(_parse, self._value, folder.lease_ttl_ms, cache)
            if not self._changed.is_set():
                self._reconciler.outdated = not intent.ok  # a newer version may have accepted and applied them
                await submit(intent)
            await self._changed.wait()


async def _follow_folder(folder: IntentFolder, submit: Submit) -> None:
    async for intent in folder.changes():
        await submit(intent)


def _parse(value: bytes | None, lease_ttl_ms: int, cache: ParseCache) -> Intent:
    if value is None:
        return _unusable("are missing")
    try:
        files = shared.unpack(value).folder(shared.MANIFESTS)
    except UnknownSchema as error:
        return Intent(problems=(Problem(SOURCE, "", "", "", str(error)),))
    except ValueError as error:
        return _unusable(str(error))
    return read_intent(files, SOURCE, lease_ttl_ms, cache=cache)


def _unusable(reason: str) -> Intent:
    return Intent(problems=(Problem(SOURCE, "", "", "", f"{reason}; bgplb-sync on any server restores them"),))


def sync_warnings() -> list[HostWarning]:
    """Return what bgplb-sync.service, bgplb-server.service and a cluster's enroller ask the operator to correct."""
    warnings = []
    for file in (shared.WARNINGS_FILE, SECRET_WARNINGS_FILE, _ENROLLER_WARNINGS_FILE):
        with suppress(OSError, msgspec.DecodeError):
            warnings += nesting.decode(atomic_file.read(file), list[HostWarning])
    return warnings
