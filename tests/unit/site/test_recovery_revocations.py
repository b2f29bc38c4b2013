"""A host that was removed after a backup gets neither its certificate nor its WireGuard key back from that backup."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import msgspec
import pytest

from fsm.records import Identity
from orchestrator.pki import crl
from orchestrator.pki.authority import serial_of
from orchestrator.process.backup_state import ServerFolders
from orchestrator.site.backup.archive import Entry
from orchestrator.site.environment import SetupEnv
from orchestrator.site.etcd.lockout import Certificates, Outcome
from orchestrator.site.gateway_lists import valid_manifests
from orchestrator.site.join.access import KEYS
from orchestrator.site.join.records import Cluster, Login, Records
from orchestrator.site.join.registry import Registry
from orchestrator.site.recovery import revocations
from orchestrator.site.server import read_server
from orchestrator.site.setup.revocation import cluster_serial
from orchestrator.store.schema.records import decode
from tests.unit.site.sample import AUTHORITY, BACKUP, NOW, STRANGER, USERS, revoking

LISTED = "gateways:\n- {name: gw-c, address: 192.168.1.13}"
CLUSTER = Cluster("c" * 64, {"orch-1": Login("1", "orch")}, {name: Login(name, user) for name, user in USERS.items()})


@pytest.fixture
def env(tmp_path):
    return SetupEnv(etc=tmp_path / "etc/bgplb", report=Mock(), progress=Mock())


def changed(files):
    return replace(BACKUP, files={**BACKUP.files, **{name: Entry(data, 0o600) for name, data in files.items()}})


def restore(env, backup, *lists):
    """Run a restore's steps up to the start of etcd, and return what it loads into etcd."""
    backup = revocations.with_revocations(backup, lists)
    for name, entry in backup.files.items():
        if entry.data is not None:
            (env.etc / name).parent.mkdir(parents=True, exist_ok=True)
            (env.etc / name).write_bytes(entry.data)
    revocations.remove_pending(env)
    return revocations.without_revoked(env, backup).etcd


def test_a_removed_gateway_is_in_nothing_that_is_restored(env):
    etcd = restore(env, BACKUP, revoking(), revoking(USERS["gw-a"], "joined later"))
    records = Registry(env.etc / "join").read()
    assert crl.revoked_serials(env.etc / "site/pki") == {serial_of(USERS["gw-a"]), serial_of("joined later")}
    assert [*records.gateways] == ["gw-b"]
    assert [key[:12] for key in records.revoked] == [USERS["gw-a"][-12:]]
    assert valid_manifests(env.etc / "manifests").edge_gateways[0].gateways == ("gw-b",)
    assert BACKUP.etcd.users.keys() - etcd.users.keys() == {USERS["gw-a"]}
    for name, is_there in (("gw-a", False), ("gw-b", True)):
        tunnel_key = decode(BACKUP.etcd.keys[KEYS.spec("Identity", f"node.{name}")], Identity).public_key
        assert any(tunnel_key.encode() in value for value in etcd.keys.values()) is is_there
    env.report.assert_called_once_with("removed after the backup, and still revoked: gw-a")


def test_another_sites_list_removes_nobody(env):
    assert restore(env, BACKUP, revoking(USERS["gw-a"], authority=STRANGER), "junk") == BACKUP.etcd
    assert len(Registry(env.etc / "join").read().gateways) == 2


@pytest.mark.parametrize(("revoked_days_ago", "stays"), [(2, True), (0, False)])
def test_a_name_of_the_site_file_that_was_allowed_again_ends_only_with_a_later_removal(env, revoked_days_ago, stays):
    restore(env, BACKUP)
    pki, user = env.etc / "site/pki", "bgplb-node-gw-c"
    crl.update_crl(pki, NOW - timedelta(days=2), add=[serial_of(user)])
    crl.update_crl(pki, NOW - timedelta(days=1), drop=[serial_of(user)])
    site = BACKUP.read("site/site.yaml").replace(b"gateways: []", LISTED.encode())
    backup = changed({"site/site.yaml": site, "site/pki/revoked.lifted": (pki / crl.LIFTED_FILE).read_bytes()})
    restore(env, backup, revoking(user, at=NOW - timedelta(days=revoked_days_ago)))
    assert [each.name for each in read_server(env.etc).site.gateways] == ["gw-c"] * stays


@pytest.mark.parametrize("whole", [False, True])
def test_a_clusters_node_or_the_whole_cluster_stays_removed(env, whole):
    site = BACKUP.read("site/site.yaml").replace(b"join:\n", b"join:\n  kubernetes: true\n")
    backup = changed({"site/site.yaml": site, "join/registry.json": msgspec.json.encode(Records(cluster=CLUSTER))})
    serial = cluster_serial(CLUSTER.key) if whole else serial_of(USERS["gw-a"])
    etcd = restore(env, backup, AUTHORITY.sign_crl({serial: NOW}, 1))
    records = Registry(env.etc / "join").read()
    assert records.etcd_users().keys() == (set() if whole else {"orch", USERS["gw-b"]})
    assert records.revoked == [CLUSTER.key] * whole
    assert etcd.users.keys() & USERS.values() == (set() if whole else {USERS["gw-b"]})


def test_a_forced_restore_takes_the_list_of_the_site_that_it_replaces_only(env):
    assert revocations.own_lists(env, BACKUP) is None
    restore(env, BACKUP)
    for text, is_own in ((revoking("a"), True), (revoking("a", authority=STRANGER), False)):
        (env.etc / "site/pki" / crl.FILE).write_text(text)
        assert revocations.own_lists(env, BACKUP) == ([text] if is_own else None)


def test_a_running_server_repeats_the_removals_of_a_returned_list(env, monkeypatch):
    def remove(env, name, *_, **options):
        steps.append((name, options["force"]))
        crl.update_crl(env.etc / "site/pki", NOW, add=[serial_of(USERS[name])])

    steps, folders = [], ServerFolders.beside(env.etc)
    restore(env, BACKUP)
    folders.received.mkdir(parents=True)
    (folders.received / "1.crl").write_text(revoking(USERS["gw-a"], "joined later"))
    (folders.received / "2.crl").write_text(revoking(USERS["gw-b"], authority=STRANGER))
    monkeypatch.setattr(revocations.revocation, "remove_gateway", remove)
    monkeypatch.setattr(revocations, "root_access", Mock())
    monkeypatch.setattr(revocations, "lock_out", lambda *given: steps.append(given[-1]) or Outcome())
    revocations.apply_returned(env)
    assert steps == [("gw-a", True), Certificates(serials={serial_of("joined later")})]
    assert not folders.returned_lists()
