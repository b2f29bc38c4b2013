"""Atomic writes in another user's directory change only the intended file, whatever that user puts there."""

import errno
import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from dataplane.host import atomic_file
from dataplane.host.sysctl import SysctlStore
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.state import EdgeState
from orchestrator.process.instance import Instance, InstanceError
from orchestrator.process.process import BAD_INPUT, run
from orchestrator.process.state_file import StateFileError, save

OWN = "root's own\n"


@pytest.fixture
def victim(tmp_path: Path) -> Path:
    made = tmp_path / "victim"
    made.write_text(OWN)
    made.chmod(0o600)
    return made


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    made = tmp_path / "folder"
    made.mkdir()
    return made


WRITERS: dict[str, Callable[[Path], object]] = {
    "edge.json": lambda path: save(path, EdgeState("parking")),
    "bird.conf": lambda path: atomic_file.write_for_bird(path, "router id 10.77.0.1;"),
    "sysctls.json": lambda path: SysctlStore(path).remember({"net.ipv4.ip_forward": "0"}),
}


@pytest.mark.parametrize("name", WRITERS)
def test_atomic_write_does_not_follow_a_symlinked_temp_file(folder: Path, victim: Path, name: str) -> None:
    for draft in (f".{name}.new", f"{name}.new"):
        (folder / draft).symlink_to(victim)
    WRITERS[name](folder / name)
    assert victim.read_text() == OWN
    assert stat.S_IMODE(victim.stat().st_mode) == 0o600
    assert (folder / name).read_text()


def test_atomic_write_replaces_a_symlink(folder: Path, victim: Path) -> None:
    (folder / "edge.json").symlink_to(victim)
    atomic_file.write(folder / "edge.json", b"state")
    assert (victim.read_text(), (folder / "edge.json").read_text()) == (OWN, "state")
    assert not (folder / "edge.json").is_symlink()


def test_journal_and_instance_id_are_not_written_through_symlinks(folder: Path, victim: Path) -> None:
    journal = EdgeJournal(folder / "edge.json")
    journal.load(EdgeState(""))
    journal.save(EdgeState("parking"))
    journal.log_path.unlink()
    journal.log_path.symlink_to(victim)
    with pytest.raises(StateFileError, match=r"edge\.journal"):
        journal.save(EdgeState("parking", endpoints={"gw-a": "203.0.113.9:4242"}))
    (folder / "instance").symlink_to(victim)
    with pytest.raises(InstanceError, match="instance"):
        Instance(folder, lambda: "id-1")
    assert victim.read_text() == OWN


def test_fifo_in_place_of_a_state_file_fails_without_blocking(folder: Path) -> None:
    os.mkfifo(folder / "edge.json")
    with pytest.raises(StateFileError, match="move the file away"):
        EdgeJournal(folder / "edge.json").load(EdgeState(""))


def test_file_modes_ignore_the_umask(folder: Path) -> None:
    before = os.umask(0o077)
    try:
        atomic_file.write_for_bird(folder / "bird.conf", "")
        atomic_file.write(folder / "edge.json", b"")
    finally:
        os.umask(before)
    assert [stat.S_IMODE((folder / name).stat().st_mode) for name in ("bird.conf", "edge.json")] == [0o640, 0o600]


def test_failed_atomic_write_keeps_the_old_file_and_no_temp_file(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    atomic_file.write(folder / "edge.json", b"old")

    def full(_descriptor: int, _data: bytes) -> int:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "write", full)
    with pytest.raises(OSError, match="No space"):
        atomic_file.write(folder / "edge.json", b"new")
    assert [path.name for path in folder.iterdir()] == ["edge.json"]
    assert (folder / "edge.json").read_text() == "old"


def test_atomic_file_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_args: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(OSError, match="Is a directory") as caught:
        atomic_file.read(tmp_path)
    assert caught.value.filename == str(tmp_path)
    monkeypatch.setattr("os.write", full)
    with pytest.raises(OSError, match="No space left") as caught:
        atomic_file.write(tmp_path / "a", b"x")
    assert caught.value.filename == str(tmp_path / "a")
    assert not list(tmp_path.iterdir())


def test_failed_rename_leaves_no_copy_of_the_content(tmp_path: Path) -> None:
    (tmp_path / "key").mkdir()
    with pytest.raises(IsADirectoryError):
        atomic_file.write(tmp_path / "key", b"secret")
    assert list(tmp_path.iterdir()) == [tmp_path / "key"]


def test_interrupt_after_the_rename_stays_an_interrupt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*names: str, **folders: int) -> None:
        os.replace(*names, **folders)
        raise KeyboardInterrupt

    monkeypatch.setattr("os.rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        atomic_file.write(tmp_path / "a", b"x")
    assert (tmp_path / "a").read_bytes() == b"x"


def test_daemon_exiting_on_a_full_disk_logs_the_cause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_args: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    async def main() -> int:
        with monkeypatch.context() as patched:
            patched.setattr("os.write", full)
            atomic_file.write(tmp_path / "bird.conf", b"x")
        return 0

    with capture_logs() as said:
        assert run(main()) == BAD_INPUT
    assert f"{tmp_path}/bird.conf: can't be written: No space left on device" in said[0]["error"]
