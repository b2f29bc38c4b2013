"""A new etcd member is private until it enforces access control, and a node gets only its own role. etcd is a fake."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from orchestrator.daemons import enrolment, etcd_first_start
from orchestrator.store import auth
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.port import Unavailable
from orchestrator.store.schema.keys import Keys

PUBLIC = {
    "ETCD_INITIAL_ADVERTISE_PEER_URLS": "https://192.0.2.1:2380",
    "ETCD_LISTEN_CLIENT_URLS": "https://192.0.2.1:2379",
    "ETCD_TRUSTED_CA_FILE": "the site's",
    "NOTIFY_SOCKET": "systemd's",
}


@pytest.mark.parametrize("exits", [False, True])
async def test_the_first_start_ends_only_when_a_stranger_is_refused(tmp_path, monkeypatch, exits):
    scratch, process = tmp_path / "scratch", Mock(returncode=1 if exits else None, wait=AsyncMock())
    access, stranger = AsyncMock(enabled=False), AsyncMock()
    stranger.may_read.side_effect = Unavailable("no quorum"), True, True, False
    access.ensure_users.side_effect = lambda *_, enable: setattr(access, "enabled", enable)
    monkeypatch.setattr("os.fsync", lambda _: None)
    monkeypatch.setattr(etcd_first_start, "start_child", start := AsyncMock(return_value=process))
    monkeypatch.setattr(etcd_first_start, "open_cluster", lambda *_: nullcontext(stranger))
    monkeypatch.setattr(etcd_first_start, "EtcdAuth", Mock(connect=AsyncMock(return_value=access)))
    first = etcd_first_start.FirstStart(PUBLIC, scratch, AsyncMock(), Mock())
    first._cluster_settings = AsyncMock(return_value={})
    with pytest.raises(etcd_first_start.EtcdExited) if exits else nullcontext():
        await first.run(["bgplb-node-a"])
    _, settings = start.call_args.args
    assert settings["ETCD_LISTEN_CLIENT_URLS"].startswith("https://127.0.0.1:") and "NOTIFY_SOCKET" not in settings
    assert settings["ETCD_TRUSTED_CA_FILE"] == str(scratch / "ca.pem")
    if exits:
        assert scratch.stat().st_mode & 0o777 == 0o700, "it marks the start as unfinished"
    else:
        access.ensure_users.assert_called_once_with([auth.agent(Keys(), "node", "a")], enable=True)
        assert (stranger.may_read.call_count, process.terminate.called, scratch.exists()) == (4, True, False)


@pytest.mark.parametrize("enable", [{}, {"enable": True}])
async def test_access_control_and_passwords_change_only_as_asked(enable):
    etcd, passwords = EtcdAuth(None, False), {"root": "same", "bgplb-u": "new"}
    state = auth.AuthState({"root": frozenset({"root"}), "bgplb-u": frozenset({"r"})}, {"root": {}, "r": {}})
    etcd.read, etcd.apply = AsyncMock(return_value=state), AsyncMock()
    etcd.check_password = AsyncMock(side_effect=lambda *login: login == ("root", "same"))
    await etcd.ensure_users([auth.Principal("bgplb-u", "r", {})], passwords, **enable)
    steps = [auth.SetPassword("bgplb-u"), *[auth.Enable()] * len(enable)]
    assert [each.args for each in etcd.apply.call_args_list] == [(step, passwords) for step in steps]


async def test_the_enroller_gives_a_node_only_the_role_of_its_agent(monkeypatch):
    access, parts = AsyncMock(), MagicMock(serve=AsyncMock())
    parts.read_credentials.return_value.tls, parts.EtcdAuth.connect = None, AsyncMock(return_value=access)
    for name in ("Api", "Authority", "Enroller", "EtcdAuth", "asyncio", "read_credentials", "read_secret", "serve"):
        monkeypatch.setattr(enrolment, name, getattr(parts, name))
    await enrolment.enroller(SimpleNamespace(etcd=Mock(prefix="/site/")), "ca.key", "ns", None)
    await parts.Enroller.call_args.args[3]("gw-a")
    access.ensure_users.assert_called_once_with([auth.agent(Keys("/site/"), "node", "gw-a")])
