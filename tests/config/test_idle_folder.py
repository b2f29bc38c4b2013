"""On an idle site, the kernel's events replace the polling of the manifest folder."""

import asyncio

import pytest

from dataplane.host._folder_events import FolderEvents
from orchestrator.intent import folder as module
from tests.cli.fakes import InstantClock

EDITS = {
    "write": lambda folder: (folder / "a.yaml").write_text("# changed"),
    "create": lambda folder: (folder / "b.yaml").touch(),
    "delete": lambda folder: (folder / "a.yaml").unlink(),
    "move away": lambda folder: folder.rename(folder.with_name("old")),
}


@pytest.fixture
def folder(tmp_path):
    (made := tmp_path / "manifests").mkdir()
    (made / "a.yaml").touch()
    return made


async def polls_until_noticed(folder, edit, monkeypatch):
    """The edit follows the first poll, so that one cannot find it."""
    fingerprint, polls = module.fingerprint, []

    def poll(path):
        polls.append(fingerprint(path))
        edit(folder)
        return polls[-1]

    monkeypatch.setattr(module, "fingerprint", poll)
    resting = module.IntentFolder(folder, InstantClock(), is_idle=lambda: True)
    await asyncio.wait_for(resting._rest(fingerprint(folder)), 20)
    return len(polls)


@pytest.mark.parametrize("edit", EDITS)
async def test_event_ends_the_rest(folder, edit, monkeypatch):
    monkeypatch.setattr(module, "_AUDIT_S", 1000)
    assert await polls_until_noticed(folder, EDITS[edit], monkeypatch) == 1


async def test_audit_finds_an_edit_behind_a_symlink(folder, monkeypatch):
    (target := folder.with_name("target")).touch()
    (folder / "link.yaml").symlink_to(target)
    monkeypatch.setattr(module, "_AUDIT_S", 0.01)
    assert await polls_until_noticed(folder, lambda _: target.write_text("#"), monkeypatch) == 2


async def test_there_is_no_rest_without_events(folder, monkeypatch):
    monkeypatch.setattr(FolderEvents, "arm", lambda _: False)
    assert await polls_until_noticed(folder, EDITS["write"], monkeypatch) == 0
