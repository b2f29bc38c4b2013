"""A backup is loaded into a real etcd of each version, and `bgplb backup` reads it out again."""

import asyncio
import errno
import os
import re
import stat
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime
from itertools import permutations

import pytest

from dataplane.host.folder_lock import locked_folder
from orchestrator.cli.setup_steps import reporting
from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.leader.transactions import MAX_HISTORY_ENTRIES
from orchestrator.manifests.limits import MAX_POOLS
from orchestrator.pki.folder import Folder
from orchestrator.pki.keys import new_key
from orchestrator.process.backup_state import Notice, ServerFolders
from orchestrator.process.clock import BootClock
from orchestrator.site.backup.archive import EtcdContent, unpack
from orchestrator.site.backup.restore import Progress, load_etcd, write_files
from orchestrator.site.description import ControlHost
from orchestrator.site.etcd.members import update_peer_url
from orchestrator.site.etcd.users import root_access
from orchestrator.site.generate import read
from orchestrator.site.install import InstallConflict
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.admission import Admission
from orchestrator.site.join.protocol import Denied, JoinRequest, Token, make_csr
from orchestrator.site.join.records import Cluster, Records
from orchestrator.site.join.records import Login as ClusterLogin
from orchestrator.site.join.registry import Registry
from orchestrator.site.recovery import protocol, saving, sealed
from orchestrator.site.recovery.keys import RecoveryKey
from orchestrator.site.server import SITE_FILE, read_server
from orchestrator.site.setup.apply import generate
from orchestrator.store.etcd.auth import EtcdAuth
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.etcd.cluster import open_cluster
from orchestrator.store.etcd.login import Credentials
from orchestrator.store.identity.generation import Meta
from orchestrator.store.port import Unavailable
from orchestrator.store.schema.records import decode, encode
from tests.support.backup_samples import ADDRESS, CURRENT
from tests.support.etcd.cluster import EtcdCluster, need_etcd, patient_store
from tests.support.etcd.joinable_site import HOST, invoke
from tests.support.etcd.server import cluster_server
from tests.support.pinned import ETCD_TIERS, etcd_program

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.root]
SAMPLE = unpack(CURRENT.read_bytes())
NOW = datetime.now(UTC)


@pytest.fixture
def etc(request, tmp_path, monkeypatch):
    """The sample's files, moved to loopback, and an empty etcd with access control."""
    need_etcd()
    program = etcd_program(getattr(request, "param", "packaged"))
    (etc := tmp_path / "etc").mkdir()
    write_files(etc, SAMPLE)
    pki, file = Folder(etc / "site/pki"), etc / SITE_FILE
    file.write_text(file.read_text().replace(ADDRESS, HOST))
    for name, addresses in (("etcd-server", [HOST]), ("root", [])):
        pki.issue(pki.authority(NOW, 1), name, addresses)
    flags = f"--cert-file={pki.path}/etcd-server.pem --key-file={pki.path}/etcd-server.key --client-cert-auth=true"
    etcd = EtcdCluster(1, (*flags.split(), f"--trusted-ca-file={etc}/ca.pem"), scheme="https", command=(str(program),))
    monkeypatch.setattr("orchestrator.site.etcd.settings.CLIENT_PORT", int(etcd.endpoints[0].rpartition(":")[2]))
    generate(reporting(Environment()), read(file), file)
    try:
        etcd.start_all()
        assert invoke(etc, f"etcd bootstrap-auth --edge server --enable --config {etc}/site/etcd-root.yaml")[0] == 0
        yield etc
    finally:
        etcd.close()


def load(etc, backup=SAMPLE, generation="restored"):
    asyncio.run(load_etcd(backup, root_access(Environment(etc=etc)), generation, NOW))


def put(etc, key, value, leased=False):
    async def write():
        store = patient_store(access.endpoints, access.tls)
        await store.put(key, value, (await store.grant(60)).lease_id if leased else 0)
        await store.close()

    access = root_access(Environment(etc=etc))
    asyncio.run(write())


def back_up(etc):
    code, output = invoke(etc, f"backup {etc.parent}/backup")
    assert code == 0, output
    return unpack((etc.parent / "backup").read_bytes()), output


@pytest.mark.parametrize("etc", [pytest.param(x, marks=marks) for x, marks in ETCD_TIERS.items()], indirect=True)
def test_restored_backup_round_trips_through_a_new_backup(etc):
    many = {KEYS.history("pool", "old", seq): b"x" * (20_000 if seq < 100 else 10) for seq in range(400)}
    load(etc, replace(SAMPLE, etcd=EtcdContent(SAMPLE.etcd.keys | many, SAMPLE.etcd.users)))
    put(etc, KEYS.leader, b"{}", leased=True)
    (etc / "more").mkdir()
    (etc / "more/secret").write_text("a URL")
    (etc / "more/secret").chmod(0o640)
    (etc / "firewall.json").write_text("[]")
    again, _ = back_up(etc)
    assert stat.S_IMODE((etc.parent / "backup").stat().st_mode) == 0o600
    renewed = {key: again.etcd.keys[key] for key in (KEYS.meta, KEYS.epoch_counter, KEYS.checkpoint)}
    assert again.etcd.keys == SAMPLE.etcd.keys | many | renewed
    assert again.etcd.epoch() > SAMPLE.etcd.epoch()
    assert SAMPLE.etcd.meta().generation in again.etcd.meta().accepts
    assert again.etcd.users == SAMPLE.etcd.users
    assert again.files.keys() - SAMPLE.files.keys() == {"more", "more/secret", "site/pki/revoked.crl"}
    assert (again.read("more/secret"), again.files["more/secret"].mode) == (b"a URL", 0o640)
    records = Registry(etc / "join").read()
    assert {token.revoked for token in records.tokens.values()} == {True}
    assert len(records.gateways) == 2
    assert records.etcd_users().items() <= again.etcd.users.items()


def test_the_automatic_backup_is_announced_to_the_gateways_and_opens_only_with_the_latest_key(etc, monkeypatch):
    def saved():
        parcel = protocol.decode(ServerFolders.beside(etc).parcel.read_bytes(), protocol.Parcel)
        return parcel.backup

    async def notices():
        async with aclosing(root_access(Environment(etc=etc)).store()) as store:
            items = (await store.list(KEYS.prefix)).items
        return {each.key: decode(each.value, Notice).parcel for each in items if "/backup/" in each.key}

    monkeypatch.setattr(saving, "RECEIPT_TIMEOUT_S", 0)
    monkeypatch.setattr(saving, "install_units", lambda: None)
    load(etc)
    put(etc, KEYS.desired("node", "removed", "backup", "server"), b"{}")
    put(etc, KEYS.desired("node", "gw-a", "backup", "removed"), b"{}")
    assert invoke(etc, "recovery save --no-wait")[0] == ExitCode.PREREQUISITE
    assert saved() == b""
    old, refusal, new = (invoke(etc, f"recovery key {option}") for option in ("", "", "--replace"))
    assert (old[0], refusal[0], new[0]) == (0, ExitCode.REFUSED, 0)
    assert "no gateway has fetched it" in new[1]
    old_key, key = (RecoveryKey.parse(re.search(r"BGPLB1\S+", output)[0]) for _, output in (old, new))
    with pytest.raises(sealed.BadCopy, match="another recovery key"):
        sealed.unseal(saved(), old_key)
    backup, last = unpack(sealed.unseal(saved(), key)), ServerFolders.beside(etc).last_save()
    assert backup.etcd.keys.keys() == SAMPLE.etcd.keys.keys() | {KEYS.checkpoint}
    assert backup.files.keys() - SAMPLE.files.keys() == {"join/recovery.json", "site/pki/revoked.crl"}
    assert asyncio.run(notices()) == {
        KEYS.desired("node", x, "backup", "server"): last.parcel for x in ("gw-a", "gw-b")
    }
    monkeypatch.setattr(saving, "MAX_BACKUP_BYTES", 1000)
    assert "it exceeds" in invoke(etc, "recovery save --no-wait")[1]


def test_the_automatic_backup_never_holds_one_lock_while_a_command_has_the_other(etc):
    load(etc)
    with ThreadPoolExecutor(1) as thread:
        for first, second in permutations((etc, etc / "join")):
            with locked_folder(first):
                running = thread.submit(saving.save, reporting(Environment(etc=etc)))
                assert wait([running], 0.3).not_done
                with locked_folder(second):
                    pass
            assert running.result().gateways == 2


@pytest.mark.chaos
@pytest.mark.timeout(1200)
def test_the_largest_site_with_full_histories_is_restored_and_backed_up(etc):
    sample = "expose-203-0-113-10-tcp-443"
    keys = {key: value for key, value in SAMPLE.etcd.keys.items() if sample in key}
    entry = keys[KEYS.history("pool", sample, 10)]
    keys |= {KEYS.history("pool", sample, seq + 1): entry for seq in range(MAX_HISTORY_ENTRIES)}
    many = {key.replace(sample, f"pool-{n}"): value for n in range(MAX_POOLS - 1) for key, value in keys.items()}
    load(etc, replace(SAMPLE, etcd=EtcdContent(SAMPLE.etcd.keys | many, SAMPLE.etcd.users)))
    again = back_up(etc)[0].etcd.keys
    assert next((key for key, value in many.items() if again.get(key) != value), None) is None


def test_interrupted_restore_is_completed_and_a_complete_one_is_kept(etc, monkeypatch):
    txn = EtcdStore.txn

    async def fail_at_the_end(store, guards, ops):
        if any(op.key == KEYS.meta for op in ops):
            raise Unavailable("interrupted")
        return await txn(store, guards, ops)

    with monkeypatch.context() as patch, pytest.raises(Unavailable):
        patch.setattr(EtcdStore, "txn", fail_at_the_end)
        load(etc)
    load(etc, generation="first")
    put(etc, KEYS.epoch_counter, b"999999999999")
    load(etc, generation="second")
    again, _ = back_up(etc)
    assert (again.etcd.meta().generation, again.etcd.epoch()) == ("first", 999999999999)
    assert again.etcd.keys.keys() == {*SAMPLE.etcd.keys, KEYS.checkpoint}


def test_restore_does_not_overwrite_an_etcd_in_use_without_force(etc):
    put(etc, KEYS.meta, encode(Meta("other")))
    with pytest.raises(InstallConflict, match="--force"):
        load(etc)
    assert list(back_up(etc)[0].etcd.keys) == [KEYS.meta]


def test_a_failed_backup_keeps_the_last_good_one(etc):
    (file := etc.parent / "backup").write_text("good")
    assert "etcd is empty" in invoke(etc, f"backup {file}")[1]
    load(etc)
    Progress("digest", "services").save(etc)
    assert "a restore was interrupted" in invoke(etc, f"backup {file}")[1]
    Progress("digest", "done").save(etc)
    (etc / "site/pki/ca.key").unlink()
    assert "it lacks etc/site/pki/ca.key" in invoke(etc, f"backup {file}")[1]
    assert file.read_text() == "good"
    os.mkfifo(fifo := etc.parent / "fifo")
    for wrong in (fifo, etc.parent, etc / "backup", etc.parent / "missing/backup"):
        assert invoke(etc, f"backup {wrong}")[0] == ExitCode.BAD_INPUT


def test_backup_is_written_only_where_it_was_meant(etc, monkeypatch):
    load(etc)
    (folder := etc.parent / "work").mkdir()
    monkeypatch.chdir(folder)
    for wrong in ("root@nas:bgplb.tar.gz", "192.168.1.20:bgplb", "s3://bucket/x", "list", "create", "backups/"):
        assert invoke(etc, f"backup {wrong}")[0] == ExitCode.BAD_INPUT
    assert not list(folder.iterdir())
    (etc / "orchestrator.yaml").write_text("manifests: /srv/pools")
    for name in ("./list", "bgplb-2026-01-01T03:00:00.tar.gz"):
        code, output = invoke(etc, f"backup {name}")
        assert code == 0 and f"{folder / name}: backup of" in output
        assert "/srv/pools (manifests in orchestrator.yaml) is not in the backup" in output


def test_backup_handles_a_destination_whose_mount_fixes_the_file_mode(etc, monkeypatch):
    def back_up_to(mode, chmod):
        def create(path, flags, wanted=0o777, **options):
            descriptor = real_open(path, flags, wanted, **options)
            if path == ".share.new":
                os.chmod(descriptor, mode)
            return descriptor

        with monkeypatch.context() as patch:
            patch.setattr(os, "open", create)
            patch.setattr(os, "fchmod", chmod)
            return invoke(etc, f"backup {etc.parent}/share")

    def refuse(*arguments):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    real_open = os.open
    load(etc)
    code, output = back_up_to(0o755, refuse)
    assert code == ExitCode.CHECK_FAILED and "file_mode=0600" in output and not (etc.parent / "share").exists()
    code, output = back_up_to(0o600, refuse)
    assert code == 0 and "other users" not in output
    code, output = back_up_to(0o755, lambda *arguments: None)
    assert code == 0 and "other users can read" in output


def test_backup_follows_only_symlinks_owned_by_root(etc):
    load(etc)
    (outside := etc.parent / "outside").write_text("text")
    for name in ("roots", "others"):
        (etc / name).symlink_to(outside)
    os.chown(etc / "others", 12345, 12345, follow_symlinks=False)
    (etc / "manifests/broken.yaml").write_text("kind: [")
    again, output = back_up(etc)
    assert again.read("roots") == b"text"
    assert "others" not in again.files
    assert "others is skipped" in output
    assert "broken.yaml" in output


def test_a_gateway_that_joined_after_the_backup_joins_again_with_a_token(etc):
    def request(*proof):
        ca, key = ((etc / f"site/pki/ca.{kind}").read_bytes() for kind in ("pem", "key"))
        return asyncio.run(Admission(etc, ca, key, BootClock(), lambda: NOW).process(JoinRequest(csr, *proof)))

    load(etc)
    csr = make_csr("gw-c", new_key())
    with pytest.raises(Denied, match="bgplb token create"):
        request("", "")
    token = Token.parse(invoke(etc, "token create")[1].split()[4])
    request(token.id, token.secret)
    assert "bgplb-node-gw-c" in back_up(etc)[0].etcd.users.values()


def test_restore_recreates_a_kubernetes_clusters_etcd_users_with_their_permissions(etc):
    async def users_after(step):
        await access.set_cluster_users({})
        await step()
        etcd = await EtcdAuth.connect(access.endpoints, access.clock, access.tls)
        found = await etcd.read()
        await etcd.close()
        return {user: [found.roles[role] for role in roles] for user, roles in found.users.items()}

    async def compare():
        restored = await users_after(lambda: access.add_users(Records(cluster=cluster).etcd_users()))
        assert restored.keys() >= cluster.users().keys()
        assert restored == await users_after(lambda: access.set_cluster_users(cluster.users()))

    access = root_access(Environment(etc=etc))
    logins = {"orch-1": "bgplb-orchestrator-orch-1_0a"}, {"node-1.example.com": "bgplb-node-node-1.example.com_0b"}
    cluster = Cluster("key", *({name: ClusterLogin("", user) for name, user in each.items()} for each in logins))
    asyncio.run(compare())
    assert Records(cluster=cluster, revoked=["key"]).etcd_users() == {}


def test_etcd_members_peer_url_is_updated_to_the_servers_new_address(etc):
    async def peer_urls():
        login = Credentials(access.tls)
        await update_peer_url(ControlHost(name="server", address=HOST), access.clock, access.endpoints[0], login)
        async with open_cluster(access.endpoints, access.clock, login) as cluster:
            return [each.peer_urls for each in await cluster.members()]

    access = root_access(Environment(etc=etc))
    assert asyncio.run(peer_urls()) == [(f"https://{HOST}:2380",)]


def test_server_for_kubernetes_can_be_backed_up_and_restored_before_the_cluster_joins(tmp_path):
    with cluster_server(etc := tmp_path / "etc"):
        (etc / "joined.json").write_text('{"machine": "server"}')
        backup, _ = back_up(etc)
        load(etc, backup)
        assert back_up(etc)[0].etcd.meta().generation == "restored"
    assert backup.site() == read_server(etc).site
    assert backup.site().kubernetes
