"""Who can read the files with keys and secrets, from the moment of their creation."""

import asyncio
import os
import stat
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from tempfile import NamedTemporaryFile
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dataplane.host import atomic_file
from dataplane.wireguard.keys import KeyFileError, ensure_private_key
from orchestrator.client.environment import open_etcd
from orchestrator.notify.secret_file import SecretFile
from orchestrator.pki.authority import Authority
from orchestrator.process.admin import MAX_REQUEST_BYTES, AdminError, AdminServer
from orchestrator.process.hardening import make_folder
from orchestrator.site import install, receivers
from orchestrator.site.description import ControlHost, Site
from orchestrator.site.generate import SitePlan
from orchestrator.site.host_bundle import File, bundle_files
from orchestrator.site.join.protocol import Denied, JoinReply, Token
from orchestrator.site.servers import joining
from orchestrator.site.setup import apply, server
from orchestrator.store import connect
from orchestrator.store.known_members import member_name
from orchestrator.store.secret_files import SecretFileError, read_secret

pytestmark = pytest.mark.root
USERS = {"root": (0, 0), "bgplb": (901, 902), server.systemd.JOIN_USER: (903, 904)}


class Entry(tuple):
    pw_uid, pw_gid = property(lambda self: self[2]), property(lambda self: self[3])


@pytest.fixture(autouse=True)
def host(monkeypatch, tmp_path):
    """Has these users, and a umask that hides nothing."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("pwd.getpwnam", lambda name: Entry((name, "", *USERS[name], "", "/", "")))
    monkeypatch.setattr("grp.getgrnam", lambda name: (name, "", USERS[name][1]))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    before = os.umask(0)
    yield
    os.umask(before)


def access(file):
    status = os.stat(file)
    return stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid


def test_a_file_has_its_mode_and_owner_before_its_content(tmp_path, monkeypatch):
    seen = []
    (tmp_path / "key").touch(0o666)
    (tmp_path / ".key.new").touch(0o666)
    monkeypatch.setattr(atomic_file, "append", lambda descriptor, *_, **__: seen.append(access(descriptor)))
    monkeypatch.setattr(os, "fchmod", None)  # whoever had opened it by then could read it later
    atomic_file.write(tmp_path / "key", b"secret", owner=(901, 902))
    assert seen == [access(tmp_path / "key")] == [(0o600, 901, 902)]


@pytest.mark.parametrize("durable", [False, True])
def test_a_file_is_created_anew_and_reaches_the_disk_before_it_replaces_the_old_one(tmp_path, monkeypatch, durable):
    def sync(descriptor):
        synced.append((stat.S_ISDIR(os.fstat(descriptor).st_mode), (tmp_path / "key").exists()))

    synced = []
    monkeypatch.setattr(os, "fsync", sync)
    atomic_file.write(tmp_path / "key", b"secret", durable=durable)
    assert synced == [(False, False), (True, True)] * durable
    (tmp_path / "key").unlink()
    ensure_private_key(tmp_path / "key")
    assert synced[2 * durable :] == [(False, False), (True, True)]


@pytest.mark.parametrize("write", [lambda path: atomic_file.write(path, b"secret"), ensure_private_key])
def test_a_key_is_never_written_to_a_file_that_appears_meanwhile(tmp_path, monkeypatch, write):
    def opening(path, flags, *mode, real=os.open, **options):
        if not flags & os.O_CREAT:
            assert flags & os.O_DIRECTORY
        else:
            (tmp_path / path).touch()
        return real(path, flags, *mode, **options)

    with monkeypatch.context() as patch, pytest.raises((OSError, KeyFileError), match="File exists"):
        patch.setattr(Path, "touch", lambda path: path.write_text(""))
        patch.setattr(os, "open", opening)
        write(tmp_path / "key")


def test_a_new_key_does_not_replace_one_that_another_process_has_just_created(tmp_path, monkeypatch):
    first = ensure_private_key(file := tmp_path / "a/b/key")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "exists", lambda _: False)
        assert ensure_private_key(file).public == first.public
    monkeypatch.setattr(os, "fsync", None)  # an existing key needs no disk that can be written
    assert ensure_private_key(file).public == first.public


def test_only_new_folders_are_opened_to_others(tmp_path, monkeypatch):
    def mkdir(path, real=Path.mkdir, **options):
        real(path)  # another daemon was first
        real(path, **options)

    tmp_path.chmod(0o700)
    monkeypatch.setattr(Path, "mkdir", mkdir)
    make_folder(tmp_path / "run/bgplb")
    assert [access(tmp_path / name)[0] for name in ("", "run", "run/bgplb")] == [0o700, 0o755, 0o755]


def test_an_installed_key_is_only_its_daemons(tmp_path):
    files = {"sub/a.key": File("key", "bgplb", secret=True), "a.pem": File("certificate")}
    for _ in range(2):
        install.apply_change(tmp_path, install.plan_change(tmp_path, "host", files))
        modes = [access(tmp_path / name) for name in (*files, "sub", install.RECORD_FILE)]
        assert modes == [(0o600, 901, 902), (0o644, 0, 0), (0o755, 0, 0), (0o600, 0, 0)]
        assert not install.plan_change(tmp_path, "host", files).write
        os.chown(tmp_path / "sub/a.key", 77, 77)  # as after a copy from another host


def test_etcds_key_is_for_the_user_of_this_hosts_member(tmp_path, monkeypatch):
    monkeypatch.setattr(install, "etcd_service", lambda: SimpleNamespace(name="bgplb"))
    install.apply_change(tmp_path, install.plan_change(tmp_path, "host", {"a.key": File("key", "etcd", True)}))
    assert access(tmp_path / "a.key") == (0o600, 901, 902)
    assert not install.plan_change(tmp_path, "host", {"a.key": File("key", "absent", True)}).write


@pytest.mark.parametrize(("euid", "user"), [(1, "bgplb"), (0, "absent")])
def test_secrets_stay_the_writers_if_it_cannot_give_them_away(tmp_path, monkeypatch, euid, user):
    monkeypatch.setattr(os, "geteuid", lambda: euid)
    monkeypatch.setattr(receivers, "UNIT_USER", user)
    receivers.write_secret(tmp_path / "file", "secret", Mock(admin_socket=None, etcd=Mock(key=None)))
    assert access(tmp_path / "file") == (0o600, 0, 0)


def test_no_key_is_installed_for_another_host_or_site_or_a_missing_user(tmp_path):
    with pytest.raises(FileNotFoundError, match=r"Errno 2. no such user.*'absent'"):
        install.apply_change(tmp_path, install.plan_change(tmp_path, "host", {"a.key": File("key", "absent", True)}))
    assert list(tmp_path.iterdir()) == []
    install.apply_change(tmp_path, install.plan_change(tmp_path, "host", {}))
    (tmp_path / "ca.pem").write_text("ours")
    for name, reason in (("other", "already joined"), ("host", "another site")):
        with pytest.raises(install.InstallConflict, match=reason):
            install.plan_change(tmp_path, name, {"ca.pem": File("theirs")})


@pytest.mark.parametrize(("present", "owner"), [((), (901, 902)), (("key",), (6, 7)), (("socket", "key"), (5, 6))])
def test_the_receivers_secrets_are_only_the_orchestrators(tmp_path, present, owner):
    for name in present:
        (tmp_path / name).touch()
        os.chown(tmp_path / name, *{"socket": (5, 6), "key": (6, 7)}[name])
    config = SimpleNamespace(admin_socket=tmp_path / "socket", etcd=SimpleNamespace(key=tmp_path / "key"))
    receivers.write_secret(file := tmp_path / "notifications.yaml", "secret", config)
    assert access(file) == (0o600, *owner)
    for _ in range(2):
        receivers.write_secret(file, "", config)
    assert not file.exists()


def test_the_join_endpoint_gets_its_records_but_no_target_of_a_link(tmp_path):
    arguments = SimpleNamespace(etc=tmp_path), SimpleNamespace(manifests=tmp_path / "manifests", kubernetes=True)
    server.prepare_folders(*arguments)
    (key := tmp_path / "ca.key").touch(0o600)
    (tmp_path / "join/link").symlink_to(key)
    (tmp_path / "join/registry.json").touch(0o600)
    server.prepare_folders(*arguments)
    modes = [access(tmp_path / name) for name in ("manifests", "join", "join/registry.json", "ca.key")]
    assert modes == [(0o775, 0, 904), (0o700, 903, 904), (0o600, 903, 904), (0o600, 0, 0)]


@pytest.mark.parametrize("case", ["new", "emptied", "edited", "renamed", "several servers"])
def test_the_first_group_overwrites_and_repeats_none_of_the_operators(tmp_path, monkeypatch, case):
    host = SimpleNamespace(manifests=tmp_path / "manifests", kubernetes=False, tunnel_port=7)
    host.servers, file = ["a", "b"] * (case == "several servers"), tmp_path / server.GROUP_FILE
    groups = SimpleNamespace(edge_gateways=["own"] * (case != "emptied" and case != "edited"))
    monkeypatch.setattr(server, "valid_manifests", {host.manifests: groups}.get)
    monkeypatch.setattr(server.address_plan, "new_tunnel", {7: "tunnel"}.get)
    monkeypatch.setattr(server, "group_text", lambda *arguments: arguments == (host, "tunnel") and "first")
    host.manifests.mkdir()
    if case in ("emptied", "renamed"):
        (tmp_path / "join").mkdir()
    elif case == "edited":
        file.write_text("own")
    server.prepare_folders(SimpleNamespace(etc=tmp_path), host)
    expected = {"new": [("first", 0o644)], "emptied": [("first", 0o644)], "edited": [("own", 0o666)]}.get(case, [])
    assert [(each.read_text(), access(each)[0]) for each in host.manifests.iterdir()] == expected


@pytest.mark.parametrize(("owner", "mode"), [(77, 0o600), *((0, 0o600 | 1 << bit) for bit in range(6))])
def test_a_key_that_another_user_can_access_is_refused(tmp_path, owner, mode):
    key = ensure_private_key(file := tmp_path / "keys/wireguard.key")
    assert (access(file), access(file.parent)) == ((0o600, 0, 0), (0o700, 0, 0))
    assert ensure_private_key(file).secret_base64() == key.secret_base64() == read_secret(file).decode().strip()
    os.chown(file, owner, 0)
    file.chmod(mode)
    with pytest.raises(KeyFileError):
        ensure_private_key(file)
    with pytest.raises(SecretFileError, match="user 77" if owner else f"mode {mode:04o}") as refused:
        read_secret(file)
    assert refused.value.filename == str(file)


def test_a_secret_is_read_only_from_a_plain_file(tmp_path, monkeypatch):
    def opening(path, flags, real=os.open):
        assert flags & os.O_NONBLOCK and flags & os.O_CLOEXEC
        return real(path, flags)

    atomic_file.write(tmp_path / "secret", b"secret")
    (tmp_path / "link").symlink_to(tmp_path / "secret")
    os.mkfifo(tmp_path / "fifo", 0o600)
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", opening)
        assert read_secret(tmp_path / "link", max_bytes=3) == b"sec"
        for name, reason in (("link", "symbolic links"), ("fifo", "not a plain file")):
            with pytest.raises(OSError, match=f"{reason}: .*{name}"):
                read_secret(tmp_path / name, follow=False)


def test_a_daemon_that_is_not_root_accepts_its_own_key_and_roots(tmp_path, monkeypatch):
    ensure_private_key(file := tmp_path / "key")
    monkeypatch.setattr(os, "geteuid", lambda: 901)
    for owner in (0, 901):
        os.chown(file, owner, 0)
        assert ensure_private_key(file).secret_base64() == read_secret(file).decode().strip()


def test_root_rereads_the_orchestrators_secret_as_its_owner(monkeypatch):
    monkeypatch.setattr("pwd.getpwall", lambda: [SimpleNamespace(pw_name="bgplb")])
    monkeypatch.setattr(connect, "EtcdStore", lambda *_, reload: reload)
    with NamedTemporaryFile() as file:  # that user cannot enter tmp_path
        Path(file.name).write_text("old")
        os.chown(file.name, *USERS["bgplb"])
        etcd = SimpleNamespace(endpoints=["http://127.0.0.1:1"], username="user", password_file=Path(file.name))
        reload = open_etcd(etcd, None)
        os.pwrite(file.fileno(), b"new", 0)
        assert (reload(None).password, os.geteuid()) == ("new", 0)
        with pytest.raises(SecretFileError, match="run this as that user"):
            read_secret(Path(file.name))


@pytest.fixture
def plan(tmp_path):
    """A site whose certificates and keys consist of their file names."""
    hosts = {"orchestrators": [{"name": "orch", "address": "192.0.2.1"}], "edges": ["edge"], "manifests": "manifests"}
    gateways, operators = [{"name": "gw", "address": "10.10.0.11"}], [{"name": "admin", "machine": "orch"}]
    plan = SitePlan(Site.model_validate(hosts | {"gateways": gateways, "operators": operators}), {}, ())
    for name in (f"{stem}.{kind}" for stem in ("ca", *plan.certificates()) for kind in ("pem", "key")):
        (tmp_path / name).write_text(name)
    return plan


@pytest.mark.parametrize(
    ("name", "role", "owners"),
    [
        ("gw", "node-agent", {"bgplb-node-gw": "root"}),
        ("edge", "edge-agent", {"bgplb-edge-edge": "root"}),
        (
            "orch",
            "orchestrator",
            {"bgplb-orchestrator-orch": "bgplb", member_name("orch"): "etcd", "bgplb-operator-admin": "root"},
        ),
    ],
)
def test_a_host_gets_only_its_own_keys_each_for_the_user_that_needs_it(plan, tmp_path, name, role, owners):
    files = bundle_files(plan.bundle(name, role, tmp_path), tmp_path).items()
    keys = {path: (file.text, file.owner, file.secret) for path, file in files if file.text.endswith(".key")}
    assert keys == {f"{stem}.key": (f"{stem}.key", owner, True) for stem, owner in owners.items()}


def test_bundles_are_only_roots(plan, tmp_path, monkeypatch):
    (tmp_path / "pki").symlink_to(tmp_path)
    monkeypatch.setattr(apply, "_issue_certificates", Mock())
    monkeypatch.setattr(apply.local_network, "addresses", tuple)
    apply.generate(Mock(), plan, tmp_path / "site.yaml")
    assert {access(path) for path in (tmp_path / "machines").iterdir()} == {(0o600, 0, 0)}
    assert access(tmp_path / "machines") == (0o700, 0, 0)


async def test_the_admin_socket_is_closed_to_other_users_and_replaces_only_a_dead_one(monkeypatch):
    monkeypatch.setattr(asyncio, "start_unix_server", listening := AsyncMock(wraps=asyncio.start_unix_server))
    admin = AdminServer(path := Path("run/bgplb/admin.sock"), {})
    await admin.start()
    try:
        assert (access(path), access(path.parent)) == ((0o660, 0, 0), (0o755, 0, 0))
        with pytest.raises(AdminError, match="another process"):
            await AdminServer(path, {}).start()
        listening.assert_called_once_with(admin._serve, path.with_name(".admin.sock.new"), limit=MAX_REQUEST_BYTES)
        admin._server.close()  # as in a crash, which leaves the file
        await admin.start()
    finally:
        await admin.close()


def test_receivers_that_others_can_change_are_not_loaded(tmp_path):
    secrets = SecretFile(file := tmp_path / "notifications.yaml", lambda data, _: (data,), "refused")
    for content, mode in ((b"own", 0o600), (b"planted", 0o660)):
        atomic_file.write(file, content, mode=mode)
        secrets.reload()
    assert secrets.value == (b"own",) and "others may read or change it" in secrets.problem


@pytest.mark.parametrize("is_genuine", [True, False])
async def test_a_new_server_keeps_the_cas_key_for_root_and_takes_no_other(tmp_path, monkeypatch, is_genuine):
    ca, other = (Authority("ca", datetime(2030, 1, 1, tzinfo=UTC), 1) for _ in range(2))
    for name in ("connect", "_check_host", "read_usage"):
        monkeypatch.setattr(joining, name, AsyncMock())
    monkeypatch.setattr(joining.versions, "installed", AsyncMock(return_value=(3, 5, 0)))
    for name in ("NatRules", "Networks", "write_servers", "etcd_service"):
        monkeypatch.setattr(joining, name, Mock())
    monkeypatch.setattr(joining, "ports_to_keep", Mock(return_value=()))
    reply = JoinReply([], ca_key=(ca if is_genuine else other).key)
    client = Mock(fetch_ca=AsyncMock(return_value=ca.pem), join=AsyncMock(return_value=reply))
    env, host = Mock(etc=tmp_path, wall_ms=int), ControlHost(name="new", address="192.0.2.9")
    with nullcontext() if is_genuine else pytest.raises(Denied, match="did not send the key"):
        await joining._enrol(env, client, Token("id", "secret", "pin"), host, False)
    client.fetch_ca.assert_called_once_with("pin")
    keys = {path.name: access(path) for path in tmp_path.rglob("*.key")}
    assert keys == dict.fromkeys([joining.KEY_FILE, *["ca.key"] * is_genuine], (0o600, 0, 0))
