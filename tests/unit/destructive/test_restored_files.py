"""The order in which a restore writes files, who gets them, and which of the host's own it leaves alone."""

import grp
import os
import pwd
import stat
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from fsm.text import printable
from orchestrator.client.errors import BgplbError
from orchestrator.pki.authority import LEAF_DAYS
from orchestrator.site import systemd
from orchestrator.site.backup import host_files as backup_host_files
from orchestrator.site.backup import restore
from orchestrator.site.backup.archive import Entry, unpack
from orchestrator.site.join import registry
from orchestrator.site.join.records import Records, TokenRecord
from orchestrator.site.server import PKI, REGISTRY_DIR
from orchestrator.site.setup import restore as steps
from orchestrator.site.setup.host import utc_now
from tests.support.backup_samples import CURRENT
from tests.unit.destructive.host import fail, write

pytestmark = pytest.mark.root
BACKUP = unpack(CURRENT.read_bytes())
HOOK, DROP_IN = "/usr/local/libexec/bgplb-dns/mine", "/etc/systemd/system/bgplb-orchestrator.service.d/override.conf"


@pytest.fixture
def etc(tmp_path, monkeypatch):
    """The configuration directory of a host with the user and group `known`, and a umask that hides nothing."""
    monkeypatch.setattr(pwd, "getpwnam", {"known": SimpleNamespace(pw_uid=901)}.__getitem__)
    monkeypatch.setattr(grp, "getgrnam", {"known": SimpleNamespace(gr_gid=902)}.__getitem__)
    monkeypatch.setattr(grp, "getgrgid", {902: SimpleNamespace(gr_name="known")}.__getitem__)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    (folder := tmp_path / "etc/bgplb").mkdir(parents=True)
    before = os.umask(0)
    yield folder
    os.umask(before)


def access(path):
    status = path.stat()
    return stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid


def test_files_get_their_modes_and_owners_and_those_of_unknown_users_become_roots(etc, monkeypatch):
    def chown(path, *owner, real=os.chown):
        created.append(access(path))
        real(path, *owner)

    created = []
    monkeypatch.setattr(os, "chown", chown)
    files = {
        "site": Entry(None, 0o750, "known", "known"),
        "site/key": Entry(b"key", 0o640, "known", "absent"),
        "other": Entry(b"", 0o644, "absent", "known"),
        restore.PROGRESS: Entry(b"of the lost server", 0o600),
    }
    for _ in range(2):
        restore.write_files(etc, replace(BACKUP, files=files))
    found = [access(etc / name) for name in ("site", "site/key", "other", REGISTRY_DIR)]
    assert found == [(0o750, 901, 902), (0o640, 901, 0), (0o644, 0, 902), (0o700, 0, 0)]
    assert created[0] == (0o700, 0, 0) and (etc / "site/key").read_text() == "key"
    assert not (etc / restore.PROGRESS).exists()


def test_a_name_that_no_system_accepts_is_root():
    assert restore.owner_ids(Entry(b"", 0o600, "a\0", "a\0")) == (0, 0)


def test_the_tokens_of_a_backup_are_revoked_without_etcd(etc, monkeypatch):
    monkeypatch.setattr(registry, "is_enabled", lambda _: True)
    now = datetime(2030, 1, 1, tzinfo=UTC)
    (etc / REGISTRY_DIR).mkdir()
    (stored := registry.Registry(etc / REGISTRY_DIR)).save(Records({"a": TokenRecord("", now + timedelta(1), 0, "")}))
    restore.write_files(etc, replace(BACKUP, files={}))
    assert stored.read().tokens["a"].state(now) == "revoked"


@pytest.mark.parametrize("others", ["", "bc"])
@pytest.mark.parametrize("interrupted", [None, "files", "renew", "host files"])
def test_a_restore_counts_as_incomplete_from_before_its_first_file_until_after_its_last(host, others, interrupted):
    def renew(*arguments, **keywords):
        yield host.step("renew", *dated, LEAF_DAYS, backdate=True)(*arguments, **keywords)

    server = SimpleNamespace(name="a", servers=[SimpleNamespace(name=each) for each in f"a{others}"])
    dated = host.etc / PKI, utc_now(host.env)
    host.patch(systemd, "create_users", host.async_step("users", "bgplb", "bgplb-join"))
    host.patch(steps, "write_files", host.step("files", host.etc, BACKUP))
    host.patch(steps, "require_server", lambda env: env.etc and server)
    host.patch(steps, "remove_edges", host.step("edges", server, [*others]))
    host.patch(steps, "write_servers", host.step("servers", host.env, ()))
    host.patch(steps, "extend_ca", host.step("extend", *dated))
    host.patch(steps, "renew_folder", renew)
    host.patch(backup_host_files, "restore", host.step("host files", BACKUP, host.etc, result=["a hook is missing"]))
    if interrupted:
        host.before(interrupted, fail)
        with pytest.raises((OSError, BgplbError), match="No space") as raised:
            steps._write_files(host.env, BACKUP, "digest")
        assert interrupted != "renew" or str(raised.value).startswith(f"{dated[0]}: ")
    else:
        steps._write_files(host.env, BACKUP, "digest")
        middle = "files", *["edges"] * bool(others), "servers", "extend", "renew", "host files"
        assert host.events == ["users", "write restore.json", *middle, "write restore.json"]
        assert host.reports[-1] == "warning: a hook is missing"
        assert ("'bgplb reset' on b, c" in host.reports[0]) is bool(others)
    assert restore.next_step(host.etc, "digest") == ("files" if interrupted else "services")


def warned(etc, host_files, **header):
    settings = {"etcd.env": Entry(f"ETCD_CERT_FILE={etc}/saved.pem".encode(), 0o600)}
    backup = SimpleNamespace(files=settings, host_files=host_files, header=SimpleNamespace(omitted=header))
    return {text.split()[0]: text for text in backup_host_files.restore(backup, etc)}


def test_only_hooks_are_installed_and_only_root_can_change_them(tmp_path, etc):
    hooks = {HOOK: Entry(b"hook", 0o6777, "known", "known"), f"{HOOK}2": Entry(b"", 0o600)}
    warnings = warned(etc, hooks | {DROP_IN: Entry(b"[Service]", 0o644)})
    assert warnings.keys() == {DROP_IN} and warnings[DROP_IN].endswith(f"/.host{DROP_IN}")
    hook = tmp_path / HOOK[1:]
    assert (access(hook), access(hook.parent), hook.read_text()) == ((0o755, 0, 902), (0o755, 0, 0), "hook")
    assert access(hook.with_name("mine2")) == (0o600, 0, 0) and not (tmp_path / DROP_IN[1:]).exists()


@pytest.mark.parametrize("obstacle", ["file", "link", "no folder"])
def test_a_hook_replaces_nothing_of_the_hosts(tmp_path, etc, obstacle):
    hook = tmp_path / HOOK[1:]
    own = write(tmp_path / "usr" if obstacle == "no folder" else hook, "own")
    if obstacle == "link":
        own.unlink()
        own.symlink_to("absent")
    assert warned(etc, {HOOK: Entry(b"hook", 0o755)}).keys() == {HOOK}
    assert own.is_symlink() if obstacle == "link" else own.read_text() == "own"


def test_what_a_backup_only_names_is_reported_if_the_host_lacks_it(tmp_path, etc):
    write(tmp_path / "present")
    warnings = warned(etc, {}, **{"/present": "a list", "/absent": "a list"})
    assert warnings.keys() == {"/absent"} and "(a list)" in warnings["/absent"]


@pytest.mark.parametrize(
    ("path", "mode", "uid", "size", "is_held"),
    [
        (HOOK, 0o4755, 0, 4, True),
        (HOOK, 0o755, 0, 5, False),
        (HOOK, 0o775, 0, 4, False),
        (HOOK, 0o757, 0, 4, False),
        (HOOK, 0o755, 901, 4, False),
        (DROP_IN, 0o777, 901, 4, True),
        ("/usr/local/bin/bgplb-etcd", 0o755, 0, 4, False),
    ],
)
def test_a_restore_would_give_root_no_hook_that_another_user_could_change(
    tmp_path, etc, monkeypatch, path, mode, uid, size, is_held
):
    monkeypatch.setattr(backup_host_files, "MAX_FILE_BYTES", 4)
    os.chown(file := write(tmp_path / path[1:], "x" * size), uid, 902)
    file.chmod(mode)
    held, named = backup_host_files.collect(etc)
    assert (held, [*named]) == (({path: Entry(b"xxxx", 0o755, group="known")}, []) if is_held else ({}, [path]))
    assert all(" " in reason for reason in named.values())


def test_a_hook_that_cannot_be_read_is_named_in_a_bounded_line(etc, monkeypatch):
    path = f"{HOOK}{'x' * 1024}"
    monkeypatch.setattr(backup_host_files, "_present", lambda _: [(path, backup_host_files.Handling.INSTALLED)])
    assert backup_host_files.collect(etc) == ({}, {printable(path, 1024): "No such file or directory"})
