"""Which steps a restore runs, given what an earlier one left. tests/e2e/restore/test_restore.py runs the real steps."""

import asyncio
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock, call

import pytest

from dataplane.firewall import host_firewall
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.servers import ListedServer
from orchestrator.site import install
from orchestrator.site.backup.archive import unpack
from orchestrator.site.backup.restore import Progress, require_finished
from orchestrator.site.environment import SetupEnv
from orchestrator.site.server import server_of
from orchestrator.site.setup import restore
from orchestrator.site.setup.server import ServerOptions
from tests.support.backup_samples import CURRENT

BACKUP = unpack(CURRENT.read_bytes())
STEPS = "_write_files set_up finish load_etcd root_access require_server new_location move_server setup_lock preflight"


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Mock(load_etcd=AsyncMock(), preflight=AsyncMock())
    host.env = SetupEnv(etc=tmp_path, report=host.report, progress=host.progress, wall_ms=lambda: 0)
    host.setup_lock.return_value = nullcontext()
    host.set_up.side_effect = lambda env, server, units, fill: fill and asyncio.run(fill())
    for name in STEPS.split():
        monkeypatch.setattr(restore, name, getattr(host, name))
    return host


def run(host, digest="same", reset=None, *, open_firewall=False):
    options = ServerOptions("203.0.113.20", "10.0.0.2", open_firewall)
    return restore.restore_server(host.env, BACKUP, digest, options, "generation", reset)


def save_progress_at(etc, step):
    Progress("same", step).save(etc)
    (etc / install.RECORD_FILE).touch()


@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.parametrize("step", ["", "files", "services", "done"])
def test_a_repeated_restore_continues_at_its_step(host, tmp_path, step, moves):
    if step:
        save_progress_at(tmp_path, step)
    with (
        pytest.raises(install.InstallConflict, match="interrupted") if step in ("files", "services") else nullcontext()
    ):
        require_finished(tmp_path)
    host.new_location.return_value = "elsewhere" if moves else None
    assert run(host) is host.finish.return_value
    env, saved, has_files = host.env, server_of(tmp_path, BACKUP.site()), step in ("services", "done")
    current = host.require_server.return_value if has_files else saved
    server = host.move_server.return_value if moves else current
    load = call(BACKUP, host.root_access.return_value, "generation", restore.utc_now(env))
    assert host._write_files.mock_calls == [call(env, BACKUP, "same")] * (not has_files)
    assert host.load_etcd.mock_calls == [load] * (step != "done")
    assert host.new_location.mock_calls == [call(current, "203.0.113.20", "10.0.0.2")]
    assert host.move_server.mock_calls == [call(env, current, "elsewhere")] * moves
    assert host.preflight.check_server.call_args_list == [call(env, None if step else saved.port, False)]
    assert host.set_up.call_args.args[:3] == (env, server, host.preflight.check_server.return_value)
    assert host.finish.mock_calls == [call(env, server, saved, open_firewall=False)]
    assert all(x.call_args in (None, call(env)) for x in (host.require_server, host.root_access, host.setup_lock))
    (report,) = host.report.call_args.args
    assert f"{saved.name}'s backup" in report and ("already restored" in report) is (step == "done")
    assert Progress.read(tmp_path) == Progress("same", "done")


@pytest.mark.parametrize("step", ["files", "services", "done"])
def test_another_backup_neither_continues_a_restore_nor_counts_as_restored(host, tmp_path, step):
    save_progress_at(tmp_path, step)
    with pytest.raises(BgplbError, match="--force") as raised:
        run(host, "another")
    assert raised.value.code == ExitCode.REFUSED
    assert not host._write_files.called and not host.set_up.called
    assert Progress.read(tmp_path) == Progress("same", step)


@pytest.mark.parametrize("had_alias", [False, True])
def test_a_forced_restore_keeps_the_name_etcd(host, monkeypatch, had_alias):
    names = ["etcd"] * had_alias
    monkeypatch.setattr(restore.alias, "exists", lambda: bool(names))
    monkeypatch.setattr(restore.alias, "add", AsyncMock(side_effect=lambda: names.append("etcd")))
    run(host, reset=names.clear)
    assert names == ["etcd"] * had_alias


@pytest.mark.parametrize(("had_rules", "asked"), [(False, False), (False, True), (True, False)])
def test_a_forced_restore_checks_the_host_resets_it_and_runs_every_step(host, tmp_path, had_rules, asked):
    def reset():
        assert host.preflight.check_server.call_args_list == [call(host.env, None, False)]
        for name in (install.RECORD_FILE, host_firewall.ADDED_FILE):
            (tmp_path / name).unlink(missing_ok=True)

    save_progress_at(tmp_path, "done")
    if had_rules:
        (tmp_path / host_firewall.ADDED_FILE).touch()
    run(host, reset=reset, open_firewall=asked)
    assert host._write_files.called and host.load_etcd.called
    assert host.finish.call_args.kwargs == {"open_firewall": had_rules or asked}


def test_a_restored_server_forgets_the_daemons_of_the_other_servers_only(host, tmp_path, monkeypatch):
    names = server_of(tmp_path, BACKUP.site()).name, "second"
    listed = [ListedServer(name=name, address="203.0.113.1", public="203.0.113.1") for name in names]
    monkeypatch.setattr(restore, "saved_servers", lambda backup: listed)
    monkeypatch.setattr(restore, "forget_daemons", AsyncMock())
    run(host)
    assert restore.forget_daemons.await_args_list == [call(host.env, "second")]


@pytest.mark.parametrize("has_key", [False, True])
def test_new_keys_reach_the_files_and_etcd_and_no_plain_restore_continues_with_them(host, monkeypatch, has_key):
    key = host.env.etc / "tunnel"
    if has_key:
        key.touch()
    monkeypatch.setattr(restore, "tunnel_key_file", lambda backup: backup.files and key)
    restore.restore_server(host.env, BACKUP, "same", ServerOptions(), "generation", None, new_keys=True)
    written = host._write_files.call_args.args[1]
    assert written.read("site/pki/ca.key") != BACKUP.read("site/pki/ca.key")
    assert host.load_etcd.call_args.args[0] is written and not key.exists()
    (host.env.etc / install.RECORD_FILE).touch()
    with pytest.raises(BgplbError, match="--force"):
        run(host)


@pytest.mark.parametrize(
    ("step", "given", "expected"),
    [
        ("", {}, ["of the gateways"]),
        ("files", {}, ["of the gateways"]),
        ("", {"public": "same"}, ["of the gateways"]),
        ("", {"public": "another"}, ()),
        ("", {"hearing": None}, ()),
        ("", {"lists": ["given"]}, ["given"]),
        ("", {"lists": ["given"], "reset": Mock()}, ["given"]),
        ("", {"reset": Mock()}, ["of the former site"]),
        ("", {"new_keys": True}, None),
        ("services", {}, None),
    ],
)
def test_later_revocations_come_from_the_given_lists_or_the_former_site_or_the_gateways(
    host, tmp_path, monkeypatch, step, given, expected
):
    if step:
        save_progress_at(tmp_path, step)
    saved, hearing = server_of(tmp_path, BACKUP.site()), restore.Hearing("nonce", open_firewall=False)
    arguments = {"reset": None, "hearing": hearing} | given
    public = arguments.pop("public", None)
    host.new_location.return_value = public and Mock(public=saved.endpoint if public == "same" else public)
    monkeypatch.setattr(restore.gathering, "fetch_lists", fetch := Mock(return_value=["of the gateways"]))
    monkeypatch.setattr(restore, "own_lists", own := Mock(return_value=["of the former site"]))
    monkeypatch.setattr(restore, "with_revocations", revoke := Mock(return_value=BACKUP))
    restore.restore_server(host.env, BACKUP, "same", ServerOptions(open_firewall=True), "generation", **arguments)
    assert revoke.mock_calls == [call(BACKUP, expected)] * (expected is not None)
    heard = call(host.env, BACKUP, saved.port, replace(hearing, open_firewall=True))
    assert fetch.mock_calls == [heard] * (expected == fetch.return_value)
    assert own.mock_calls == [call(host.env, BACKUP)] * (expected == own.return_value)


@pytest.mark.parametrize("step", ["files", "done"])
def test_an_unfinished_restore_removes_the_revoked_hosts_and_sets_up_the_remaining_site(host, monkeypatch, step):
    save_progress_at(host.env.etc, step)
    host.new_location.return_value = None
    monkeypatch.setattr(restore, "remove_pending", remove := Mock(return_value=True))
    run(host)
    assert remove.mock_calls == [call(host.env)] * (step != "done")
    host.require_server.assert_called_once_with(host.env)
    assert host.set_up.call_args.args[1] is host.require_server.return_value


def test_a_plain_restore_keeps_the_tunnel_key(host, monkeypatch):
    (key := host.env.etc / "tunnel").touch()
    monkeypatch.setattr(restore, "tunnel_key_file", lambda backup: key)
    run(host)
    assert key.exists()
