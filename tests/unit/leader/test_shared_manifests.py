"""A leader does not act on manifests that etcd has replaced."""

import asyncio
from dataclasses import replace
from pathlib import Path

from orchestrator.daemons.manifest_source import ManifestSource
from orchestrator.manifests import shared
from orchestrator.manifests.folder import IntentFolder
from orchestrator.manifests.loader import Intent
from orchestrator.process.clock import BootClock
from orchestrator.site.shared.history import changed
from orchestrator.store.port import Change
from tests.support.config.texts import EDGE_GATEWAY, POOL
from tests.unit.leader.intent import leader, store


async def test_nothing_is_written_or_pruned_until_the_newest_manifests_are_accepted(tmp_path: Path) -> None:
    (tmp_path / shared.ENABLED_FILE).touch()
    reconciler, ready, loads = leader(), asyncio.Event(), asyncio.Queue[Intent]()
    source = ManifestSource(tmp_path, "files", reconciler)
    ready.set()

    def share(text: str) -> None:
        packed = shared.pack(changed(shared.Snapshot(), {"manifests/all.yaml": text.encode()}))
        change = Change("files", bytes(shared.SIGNATURE_BYTES) + packed, 1, 1, 0)
        source.on_changes([change, replace(change, key="files-lock", value=b"{}")])

    task = asyncio.create_task(source.run(IntentFolder(tmp_path, BootClock()), ready, loads.put))
    try:
        for text, writes in ((EDGE_GATEWAY, 1), (f"{EDGE_GATEWAY}\n---\n{POOL}", 2), ("kind: [", 0)):
            share(text)
            assert not reconciler.writes(store()) and not reconciler.is_loaded
            reconciler.submit(await loads.get())
            assert len(reconciler.writes(store())) == writes
    finally:
        task.cancel()
        await asyncio.wait([task])
