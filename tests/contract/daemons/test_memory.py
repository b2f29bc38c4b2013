"""A daemon's saved record of its store, while disk writes fail or all other threads hang."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path

from orchestrator.process.state_file import load
from orchestrator.process.store_identity import STORE_STATE, load_store_identity
from orchestrator.store.identity.generation import SavedIdentity
from orchestrator.store.schema.keys import Keys

SEEN = SavedIdentity(cluster_id=7, generation="one", revision=5)


async def test_failed_store_identity_write_is_reported_and_retried(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    folder.mkdir()
    remembered = load_store_identity(folder, Keys(), "/")
    folder.rmdir()
    folder.write_text("a file where the folder was")
    remembered.current = SEEN
    await remembered.persist()
    assert f"{folder / STORE_STATE}: can't be written" in remembered.save_error
    folder.unlink()
    await remembered.persist()
    assert remembered.save_error == ""
    assert load(folder / STORE_STATE, SavedIdentity, SavedIdentity()) == SEEN
    remembered.current = replace(SEEN, revision=6)
    await remembered.persist()
    assert load(folder / STORE_STATE, SavedIdentity, SavedIdentity()).revision == 6


async def test_blocked_executor_threads_do_not_delay_store_identity_writes(tmp_path: Path) -> None:
    """During a DNS outage, slow lookups can occupy every thread of the default executor."""
    over, loop = threading.Event(), asyncio.get_running_loop()
    hanging = [loop.run_in_executor(None, over.wait, 30) for _ in range(100)]
    try:
        remembered = load_store_identity(tmp_path, Keys(), "/")
        remembered.current = SEEN
        await asyncio.wait_for(remembered.persist(), 5)
    finally:
        over.set()
        await asyncio.gather(*hanging)
    assert load(tmp_path / STORE_STATE, SavedIdentity, SavedIdentity()) == SEEN
