"""The manifest folder is read once stable, watched continuously, and never treated as empty when unreadable."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from orchestrator.manifests.folder import (
    DEBOUNCE_MS,
    FolderUnreadable,
    IntentFolder,
    fingerprint,
    manifest_files,
    read_files,
    read_folder,
)
from orchestrator.manifests.loader import Intent
from tests.support.cli.fakes import InstantClock
from tests.support.config.texts import EDGE_GATEWAY, POOL


class SteppedClock(InstantClock):
    """A clock whose sleeps run the test's scheduled action and return at once."""

    def __init__(self) -> None:
        super().__init__(0.0)
        self.slept: list[float] = []
        self.meanwhile: list[Path] = []
        self.texts: list[str] = []

    async def sleep(self, seconds: float) -> None:
        """Run the action scheduled for this sleep, and yield to the event loop."""
        self.slept.append(seconds)
        if self.texts and seconds == DEBOUNCE_MS / 1000:
            self.meanwhile[0].write_text(self.texts.pop(0))
        await super().sleep(seconds)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with one good EdgeGateway and one good pool."""
    (tmp_path / "gateway.yaml").write_text(EDGE_GATEWAY)
    (tmp_path / "pool.yml").write_text(POOL)
    return tmp_path


async def next_intent(stream: AsyncIterator[Intent]) -> Intent:
    """The next intent."""
    async with asyncio.timeout(20):
        return await anext(stream)


def test_only_manifest_files_are_read_from_the_folder(folder: Path) -> None:
    for name in (".hidden.yaml", "notes.txt", "pool.yaml.bak", "pool.yaml~", "POOL.YAML"):
        (folder / name).write_text("kind: Foo\n")
    (folder / "deeper").mkdir()
    (folder / "deeper" / "pool.yaml").write_text("kind: Foo\n")
    assert [path.name for path in manifest_files(folder)] == ["gateway.yaml", "pool.yml"]
    assert read_folder(folder).ok


def test_missing_manifest_folder_is_reported(tmp_path: Path) -> None:
    intent = read_folder(tmp_path / "absent")
    assert [str(problem) for problem in intent.problems] == [
        f"{tmp_path}/absent: cannot be read: No such file or directory; the last good state stays in force until it can"
    ]


def test_unreadable_manifest_file_is_reported(folder: Path) -> None:
    (folder / "locked.yaml").mkdir()
    with pytest.raises(FolderUnreadable, match=r"locked\.yaml: cannot be read: Is a directory; make it readable"):
        read_files(folder)
    assert not read_folder(folder).ok


def test_dangling_manifest_symlink_is_reported_as_unreadable(folder: Path) -> None:
    (folder / "link.yaml").symlink_to(folder / "nowhere")
    with pytest.raises(FolderUnreadable, match=r"link\.yaml: cannot be read"):
        read_files(folder)


def test_manifest_folder_fingerprint_detects_a_replaced_file_of_equal_size_and_mtime(folder: Path) -> None:
    before = fingerprint(folder)
    path = folder / "pool.yml"
    stat = path.stat()
    draft = folder / ".draft"
    draft.write_text(POOL.replace("priority: 10", "priority: 20"))
    os.utime(draft, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    draft.rename(path)
    assert fingerprint(folder) != before


async def test_manifest_folder_watcher_debounces_writes_before_reading(folder: Path) -> None:
    clock = SteppedClock()
    half = EDGE_GATEWAY[: len(EDGE_GATEWAY) // 2]
    clock.meanwhile, clock.texts = [folder / "gateway.yaml"], [half, half + "\n", EDGE_GATEWAY]
    async with aclosing(IntentFolder(folder, clock).changes()) as stream:
        intent = await next_intent(stream)
    assert intent.ok
    assert clock.texts == []
    assert clock.slept == [DEBOUNCE_MS / 1000] * 4


async def test_constantly_changing_manifest_folder_is_reported_and_read_once_writes_stop(folder: Path) -> None:
    clock = SteppedClock()
    clock.meanwhile, clock.texts = [folder / "gateway.yaml"], [f"# {number}" * number for number in range(1, 52)]
    async with aclosing(IntentFolder(folder, clock).changes()) as stream:
        intent = await next_intent(stream)
        assert "keeps changing: was never quiet for 200 ms" in str(intent.problems[0])
        (folder / "gateway.yaml").write_text(EDGE_GATEWAY)
        clock.texts.clear()
        assert (await next_intent(stream)).ok


async def test_manifest_folder_watcher_yields_only_when_the_parsed_result_changes(folder: Path) -> None:
    clock = SteppedClock()
    async with aclosing(IntentFolder(folder, clock).changes()) as stream:
        first = await next_intent(stream)
        assert [pool.name for pool in first.pools] == ["external-ip-pool-1"]

        (folder / "pool.yml").write_text(POOL + "# only a comment\n")
        waiting = asyncio.create_task(next_intent(stream))
        for _ in range(200):
            await asyncio.sleep(0.001)
        assert not waiting.done()

        (folder / "pool.yml").write_text(POOL.replace("192.0.2.0/26", "192.0.2.1/26"))
        refused = await waiting
        assert not refused.ok
        assert refused.pools == ()

        (folder / "pool.yml").write_text(POOL)
        assert (await next_intent(stream)).pools == first.pools

        (folder / "pool.yml").unlink()
        gone = await next_intent(stream)
        assert gone.ok
        assert gone.pools == ()

        for path in manifest_files(folder):
            path.unlink()
        assert "an empty folder deletes nothing" in str((await next_intent(stream)).problems[0])

        await asyncio.to_thread(shutil.rmtree, folder)
        assert "cannot be read" in str((await next_intent(stream)).problems[0])

        await asyncio.to_thread(folder.mkdir)
        (folder / "gateway.yaml").write_text(EDGE_GATEWAY)
        assert (await next_intent(stream)).ok
