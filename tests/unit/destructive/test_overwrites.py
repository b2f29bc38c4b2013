"""What may replace etcd's content and a key, and what else is deleted with them."""

from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from dataplane.errors import DataplaneError
from dataplane.sync.log_files import remove_log
from fsm.keys import HistoryKey, MachineKey
from fsm.records.servers import ACCEPTED_KIND, DRAIN_KIND, STATE_KIND, PortProbes, ServerRecord
from orchestrator.dns.machines import Publisher
from orchestrator.leader.transactions import MAX_HISTORY_ENTRIES, Write, operations
from orchestrator.migrations.store import NO_GROUP, Migrator
from orchestrator.pki.keys import new_key
from orchestrator.site import install
from orchestrator.site.backup import archive, restore
from orchestrator.site.host_bundle import File
from orchestrator.site.join.access import KEYS
from orchestrator.site.setup import bundle
from orchestrator.site.shared import secret_files
from orchestrator.site.shared.secret_files import Inbox, Version
from orchestrator.site.upgrade import etcd_name
from orchestrator.store.identity.generation import Meta, read_meta
from orchestrator.store.port import CreatedAt, Delete, DeletePrefix, ModifiedAt, Put
from orchestrator.store.schema.records import encode
from tests.support.backup_samples import CURRENT
from tests.unit.destructive.host import fail, write, write_member
from tests.unit.destructive.servers import Client

BACKUP, NOW = archive.unpack(CURRENT.read_bytes()), datetime(2030, 1, 1, tzinfo=UTC)


@pytest.fixture
def load(host, site):
    host.patch(restore, "EtcdStore", lambda *login: {("endpoints", "clock", "tls"): Client(site)}[login])
    users = host.async_step("users", BACKUP.etcd.users)
    access = SimpleNamespace(endpoints="endpoints", clock="clock", tls="tls", add_users=users)
    return lambda: restore.load_etcd(BACKUP, access, "next", NOW)


async def test_a_restore_writes_the_identity_last_and_a_repeat_overwrites_nothing(host, site, load):
    await load()
    *keys, identity, users = host.events
    assert (identity.rpartition(", ")[2], users) == ("Put meta", "users") and "Put meta" not in "".join(keys)
    meta = read_meta(site.etcd.items[KEYS.meta].value, "")
    assert site.etcd.items.keys() >= BACKUP.etcd.keys.keys() and meta.generation == "next"
    assert meta.revision_offsets == ((site.etcd.revision - 1, int(NOW.timestamp()) * 10**6),)
    assert site.etcd.items[KEYS.epoch_counter].value == encode(restore.next_counter(BACKUP, NOW))
    host.events.clear()
    await load()
    assert host.events == ["users"]


@pytest.mark.parametrize("meanwhile", [False, True])
async def test_a_restore_overwrites_no_etcd_that_an_orchestrator_uses(host, site, load, meanwhile):
    def initialise():
        site.etcd.commit([Put(KEYS.meta, encode(Meta("theirs")))])

    host.before("etcd:", initialise) if meanwhile else initialise()
    with pytest.raises(install.InstallConflict, match="--force"):
        await load()
    assert len(host.events) == meanwhile and read_meta(site.etcd.items[KEYS.meta].value, "").generation == "theirs"


async def test_a_restore_fills_etcd_before_any_orchestrator_starts(host):
    files = SimpleNamespace(etcd=None, role="edge", units={"etcd": "", "bgplb-orchestrator": ""})
    host.patch(bundle, "bundle_files", lambda *_: {})
    host.patch(bundle, "install_files", host.async_step("install", host.env, files, {}, result=["etcd"]))
    host.patch(bundle, "await_member", host.async_step("etcd serves", host.env, files))
    await bundle.install_and_start(host.env, files, host.async_step("fill"))
    assert [each for each in host.events if "enable" not in each] == [
        *("install", "systemctl restart --no-block bgplb-etcd", "etcd serves", "fill"),
        *("systemctl start --no-block bgplb-etcd", "systemctl start --no-block bgplb-orchestrator"),
    ]


def test_a_setup_that_is_interrupted_twice_remembers_its_files_and_restarts(host):
    def plan(text):
        return install.plan_change(host.etc, "a", {"first": File(text, unit="etcd"), "second": File(text)})

    install.apply_change(host.etc, install.plan_change(host.etc, "a", {"dropped": File("")}))
    for text, step in (("1", "write second"), ("2", "write first")):
        host.before(step, fail)
        with pytest.raises(OSError, match="No space"):
            install.apply_change(host.etc, plan(text))
    assert install.read_record(host.etc).restart == ("etcd",)
    change = plan("3")
    (host.etc / "dropped").unlink()
    install.apply_change(host.etc, change)
    assert (host.etc / "first").read_text() == "3"


@pytest.mark.parametrize(
    ("key", "value", "also"),
    [
        (HistoryKey("pool", "web", MAX_HISTORY_ENTRIES), 1, []),
        (HistoryKey("pool", "web", MAX_HISTORY_ENTRIES + 1), 1, [Delete(KEYS.history("pool", "web", 1))]),
        (HistoryKey("pool", "web", MAX_HISTORY_ENTRIES + 1), None, []),
        (MachineKey("pool", "web"), None, []),
        (MachineKey("policy", "web"), 1, []),
        (MachineKey("policy", "web"), None, [DeletePrefix(KEYS.history_prefix("policy", "web"))]),
    ],
)
def test_history_loses_only_its_oldest_entry_and_outlives_a_pool(key, value, also):
    own = Put(KEYS.path(key), b"1") if value else Delete(KEYS.path(key))
    assert operations(KEYS, Write(key, value)) == [own, *also]
    assert KEYS.history_prefix("policy", "web").endswith("/web/")


@pytest.mark.parametrize("leads", [False, True])
def test_only_the_leader_deletes_the_state_and_drain_of_a_server_that_has_left(leads):
    stays, new = ServerRecord("a", "default"), ServerRecord("e", "default")
    cache = SimpleNamespace(
        server_records=lambda: {"a": stays, "b": None},
        server_marks={DRAIN_KIND: {"a": 1, "c": 1}, ACCEPTED_KIND: {"a": 1, "d": 1}}.get,
        port_probes=dict,
        mod_revision=len,
    )
    keys = [KEYS.spec(*each) for each in ((STATE_KIND, "b"), (DRAIN_KIND, "c"), (ACCEPTED_KIND, "d"))]
    due = Publisher("a", None, KEYS, lambda: leads, int).due(cache, [stays, new], {}, PortProbes())
    writes = Put(KEYS.spec(STATE_KIND, "e"), encode(new)), *map(Delete, keys)
    assert due == [(ModifiedAt(each.key, len(each.key)), each) for each in writes] * leads


@pytest.mark.parametrize("change", [None, "deposed", "rewritten", "published", "follows", "member"])
async def test_a_migration_deletes_an_old_key_only_as_the_leader_that_has_read_it(site, change):
    old, new = f"{KEYS.prefix}desired/node/gw/base", KEYS.desired("node", "gw", "group", NO_GROUP)
    site.etcd.commit([Put(old, b"tunnels"), Put(KEYS.meta, encode(Meta("first")))])
    groups = {"default": SimpleNamespace(gateways=["gw" if change == "member" else "other"])}
    cache = SimpleNamespace(has_deferred=False, tunnel_configs={}, groups=lambda: groups)
    migrator = Migrator(Client(site), KEYS, cache, lambda: change != "follows", lambda: CreatedAt("deposed", 0), print)
    migrator.on_changes(site.etcd.log[-1][1])
    if key := {"deposed": "deposed", "rewritten": old, "published": new}.get(change):
        site.etcd.commit([Put(key, b"newer")])
    before = {key: each.value for key, each in site.etcd.items.items()}
    await migrator.step()
    if not change:
        before[new] = before.pop(old)
    assert {key: each.value for key, each in site.etcd.items.items()} == before


def test_only_the_files_of_the_translation_log_are_removed(tmp_path):
    for name in ("00000001-5.jsonl.gz", "00000001-5.jsonl.gz.saved", "notes"):
        write(tmp_path / name)
    remove_log(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == {"00000001-5.jsonl.gz.saved", "notes"}


def test_a_message_with_secret_files_is_deleted_once_it_is_handled_or_can_never_be(host):
    inbox, folder = Inbox(host.etc, new_key()), host.etc / "join"
    newer, older = ({"dns.yaml": Version(number, "")} for number in (2, 1))
    later = {secret_files._HEADER: Version(0, '{"schema": 2}')}
    sealed = {"a": newer, "b": older, "later": later}
    for name, message in sealed.items():
        write(folder / f"{name}.sealed", inbox.seal(message).decode())
    host.patch(secret_files, "MAX_SEALED_BYTES", size := (folder / "a.sealed").stat().st_size + 100)
    for name in "ab":
        (file := folder / f"{name}.sealed").write_text(file.read_text().ljust(size))
    write(folder / "large.sealed", inbox.seal(older).decode().ljust(size + 1))
    write(folder / "forged.sealed", "x")
    (folder / "link.sealed").symlink_to("a.sealed")
    assert next(inbox.take()) == newer and host.files("etc/bgplb/join") == {f"{name}.sealed" for name in sealed}
    assert [*inbox.take()] == [newer, older] and host.files("etc/bgplb/join") == {"later.sealed"}


@pytest.mark.parametrize(("status", "reason"), [('{"revision": 1}', ""), ('{"revision": 2}', "stored"), ("", "read")])
async def test_the_name_etcd_is_not_taken_from_a_stopped_etcd_with_data(host, status, reason):
    async def run(*_, **__):
        if not status:
            raise DataplaneError
        return status

    write_member(host.old.data_dir.with_name("default"), "the operator's")
    host.patch(etcd_name, "run", run)
    obstacle = await etcd_name.obstacle(host.env)
    assert reason in obstacle and bool(obstacle) is bool(reason)
