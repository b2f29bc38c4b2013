"""A backup replaces only the file that was meant, only with one that can be restored, and hides the CA's key."""

import errno
import json
import os
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from orchestrator.cli import backup as command
from orchestrator.cli.output import Format
from orchestrator.client.errors import ExitCode
from orchestrator.site.backup import archive, create, restore
from orchestrator.site.join.records import Records
from orchestrator.site.server import read_server
from orchestrator.site.setup.host import utc_now
from tests.support.backup_samples import CURRENT
from tests.unit.destructive.host import refused, write

BACKUP = archive.unpack(CURRENT.read_bytes())


@pytest.mark.parametrize("fault", [None, "unreadable", "restoring"])
def test_a_backup_is_offered_for_saving_only_if_it_could_be_restored(host, site, fault):
    async def collect(*arguments):
        assert arguments[:5] == (host.etc, read_server(host.etc), Records(), site, utc_now(host.env))
        arguments[5]("a file is skipped")
        return BACKUP

    data = CURRENT.read_bytes()[: -100 if fault == "unreadable" else None]
    host.patch(create, "collect", collect)
    host.patch(archive, "pack", lambda backup: backup is BACKUP and data)
    restore.Progress("digest", "services" if fault == "restoring" else "done").save(host.etc)
    codes = {"unreadable": ExitCode.CHECK_FAILED, "restoring": ExitCode.REFUSED}
    refusal = refused(codes[fault], "^f was not written|interrupted") if fault else nullcontext()
    with refusal, create.backup_of(host.env, "f") as offered:
        assert (offered, host.reports) == (("a", data), ["warning: a file is skipped"])
        host.record("save")
    reading = ["lock /etc/bgplb/join", "unlock /etc/bgplb/join"] * (fault != "restoring")
    assert host.events[1:] == ["lock /etc/bgplb", *reading, *["save"] * (not fault), "unlock /etc/bgplb"]


def test_a_site_that_a_restore_could_not_rebuild_gets_no_backup(host):
    host.patch(create, "require_server", lambda _: SimpleNamespace(site=SimpleNamespace(orchestrators="ab")))
    with refused(ExitCode.REFUSED, "several etcd members"), create.backup_of(host.env, "f"):
        pass


@pytest.fixture
def back_up(host, monkeypatch):
    """Runs the command in the host's root folder. The backup is 2000 times the letter k."""

    @contextmanager
    def backup_of(env, destination):
        assert env is host.env
        host.record(f"lock for {destination}")
        yield "a", b"k" * 2000
        host.record("unlock")

    monkeypatch.chdir(host.root)
    host.patch(command, "environment", {"context": host.env}.get)
    host.patch(command, "as_root", nullcontext)
    host.patch(create, "backup_of", backup_of)
    return lambda file, **options: command.backup("context", file, **options)


@pytest.mark.parametrize("name", ["file", "new", "backup-12:30", "./host:file"])
def test_a_backup_is_saved_under_the_lock_and_only_for_its_owner(host, back_up, capsys, name):
    write(host.root / "file").chmod(0o644)
    back_up(name)
    file = host.root / name
    assert host.events == [f"lock for {name}", f"write {file.name}", "unlock"]
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("k" * 2000, 0o600)
    assert capsys.readouterr() == (f"{file}: backup of a, 3 kB; it holds the CA's key\n", "")


@pytest.mark.parametrize(
    "name",
    ["link", "var", "etc/bgplb/ca.key", "folder/ca.key", "missing/file", "new/", "new/.", "host:file", "restore"],
)
def test_a_backup_replaces_only_a_plain_file_outside_the_configuration(host, back_up, name):
    (host.root / "link").symlink_to(write(host.root / "file"))
    (host.root / "folder").symlink_to(host.etc)
    with refused(ExitCode.BAD_INPUT, r"^FILE .*: [a-z'](?!.*, such as new/(?!bgplb\.tar\.gz$))"):
        back_up(name)
    assert host.events == []


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_backup_goes_to_a_pipe_after_the_lock_and_never_to_a_terminal(host, back_up, is_terminal):
    pipe = SimpleNamespace(write=host.step("send", b"k" * 2000), flush=host.step("flush"))
    stdout = SimpleNamespace(isatty=lambda: is_terminal, buffer=pipe, fileno=Mock(side_effect=OSError))
    host.patch(command, "sys", SimpleNamespace(stdout=stdout))
    with refused(ExitCode.BAD_INPUT, "terminal") if is_terminal else nullcontext():
        back_up("-")
    assert host.events == ([] if is_terminal else ["lock for -", "unlock", "send", "flush"])


def test_a_result_never_shares_standard_output_with_the_backup(host, back_up, capsys):
    with refused(ExitCode.BAD_INPUT, "taken by --output"):
        back_up("-", output=Format.JSON)
    assert host.events == []
    back_up("file", output=Format.JSON)
    result = json.loads(capsys.readouterr().out)
    assert (result["changed"], result["name"], result["bytes"]) == (True, "a", 2000)


def test_a_file_that_the_shell_has_opened_for_the_backup_becomes_private(host, back_up):
    with (file := write(host.root / "redirected")).open("w") as stdout:
        file.chmod(0o644)
        host.patch(command, "sys", SimpleNamespace(stdout=stdout))
        back_up("-")
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("k" * 2000, 0o600)


@pytest.mark.parametrize("number", [errno.EPERM, errno.EOPNOTSUPP, errno.ENOSPC])
def test_a_file_system_that_refuses_the_mode_gets_advice(host, back_up, number):
    host.patch(command.atomic_file, "write", Mock(side_effect=OSError(number, "failed")))
    advice = refused(ExitCode.CHECK_FAILED, "file: failed.*file_mode=0600")
    with pytest.raises(OSError, match="failed") if number == errno.ENOSPC else advice:
        back_up("file")


@pytest.mark.parametrize(("mode", "is_public"), [(0o640, True), (0o604, True), (0o733, False)])
def test_a_file_system_that_ignores_the_mode_is_reported(host, back_up, capsys, mode, is_public):
    host.patch(command.atomic_file, "write", lambda path, _: write(path).chmod(0o1000 | mode))
    back_up("file")
    assert (f"can read file, because its file system gave it mode 0{mode:o}" in capsys.readouterr().err) is is_public


@pytest.mark.parametrize("is_roots", [False, True])
def test_a_backup_follows_only_roots_links_and_opens_no_special_file(tmp_path, monkeypatch, is_roots):
    def opening(name, flags, *, dir_fd, real=os.open):
        assert flags & os.O_NONBLOCK and bool(flags & os.O_NOFOLLOW) is (name != "link")  # it may just have changed
        return real(name, flags, dir_fd=dir_fd)

    (tmp_path / "link").symlink_to(write(tmp_path / "file"))
    (tmp_path / "dangling").symlink_to("absent")
    (tmp_path / "folder").mkdir()
    os.mkfifo(tmp_path / "fifo")
    folder = os.open(tmp_path, os.O_RDONLY)
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: os.getuid() + (not is_roots))
        patch.setattr(os, "open", opening)
        opened = {name: each for name in os.listdir(folder) if (each := create._open(folder, name)) is not None}
    for each in (folder, *opened.values()):
        os.close(each)
    assert opened.keys() == {"file", "folder", *["link"] * is_roots}
