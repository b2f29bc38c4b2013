"""The kernel's events tell of an edited manifest folder at once, and on an idle site they replace its polling."""

import asyncio

import pytest

from dataplane.host.folder_events import FolderEvents, folder_events
from orchestrator.manifests import folder as module
from tests.support.cli.fakes import InstantClock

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


class StoppedClock(InstantClock):
    """Pauses of `from_s` or more never end."""

    def __init__(self, from_s=module.POLL_MS / 1000):
        super().__init__()
        self._from_s = from_s

    async def sleep(self, seconds):
        await asyncio.sleep(1000 if seconds >= self._from_s else 0)


async def polls_until_noticed(folder, edit, monkeypatch, clock, *, is_idle=True):
    """The edit follows the first poll, so that one cannot find it."""
    fingerprint, polls = module.fingerprint, []

    def poll(path):
        polls.append(fingerprint(path))
        if len(polls) == 1:
            edit(folder)
        return polls[-1]

    monkeypatch.setattr(module, "fingerprint", poll)
    watched = module.IntentFolder(folder, clock, is_idle=lambda: is_idle)
    with folder_events(folder) as events:
        await asyncio.wait_for(watched._await_change(fingerprint(folder), events), 20)
    return len(polls)


@pytest.mark.parametrize("is_idle", [True, False])
@pytest.mark.parametrize("edit", EDITS)
async def test_event_ends_the_wait(folder, edit, is_idle, monkeypatch):
    monkeypatch.setattr(module, "_AUDIT_S", 1000)
    assert await polls_until_noticed(folder, EDITS[edit], monkeypatch, StoppedClock(), is_idle=is_idle) <= 2


async def test_audit_finds_an_edit_behind_a_symlink(folder, monkeypatch):
    (target := folder.with_name("target")).touch()
    (folder / "link.yaml").symlink_to(target)
    monkeypatch.setattr(module, "_AUDIT_S", 0.01)
    assert await polls_until_noticed(folder, lambda _: target.write_text("#"), monkeypatch, StoppedClock()) == 2


async def test_an_idle_site_polls_without_events(folder, monkeypatch):
    monkeypatch.setattr(FolderEvents, "arm", lambda _: False)
    monkeypatch.setattr(module, "_AUDIT_S", 1000)
    assert await polls_until_noticed(folder, EDITS["write"], monkeypatch, StoppedClock(1000)) == 2
