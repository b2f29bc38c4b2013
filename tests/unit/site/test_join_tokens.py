"""What a join token admits, and the server's record of who joined. Real joins are in tests/contract/auth."""

import errno
import fcntl
import os
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from unittest.mock import Mock

import pytest

from orchestrator.site.join.protocol import Denied, Token
from orchestrator.site.join.records import Cluster, Login, Member, Records, TokenRecord
from orchestrator.site.join.registry import Registry

NOW, TTL = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1)
TOKEN = Token("a" * 8, "b" * 32, "c" * 64)
ROLES = {"gateway": {}, "compute": {"compute": True}, "cluster": {"cluster": True}, "server": {"server": True}}


def issued(**limits):
    records = Records()
    records.add_token(TOKEN, NOW, TTL, **limits)
    return records


def use(records, name="gw-a", at=NOW, secret=TOKEN.secret, **options):
    return records.authorise(TOKEN.id, secret, name, at, **options)


def test_join_token_expires_after_its_ttl():
    assert use(issued(), at=NOW + TTL - timedelta(seconds=1))
    with pytest.raises(Denied, match="has expired"):
        use(issued(), at=NOW + TTL)


@pytest.mark.parametrize("role", ROLES)
def test_a_token_admits_only_its_own_role(role):
    records = issued(**ROLES[role])
    assert use(records, **ROLES[role]).role == role
    for other in ROLES.keys() - {role}:
        with pytest.raises(Denied, match=r"is (not )?for"):
            use(records, **ROLES[other])


@pytest.mark.parametrize("role", ["server", "compute"])
def test_a_stored_token_keeps_its_role(role):
    stored = TokenRecord(f"{role}:{sha256(TOKEN.secret.encode()).hexdigest()}", NOW + TTL)
    assert use(Records({TOKEN.id: stored}), **ROLES[role]).role == role


def test_a_token_admits_only_its_number_of_gateways():
    records = issued(uses=2)
    for name in ("gw-a", "gw-b"):
        use(records, name).used_by.append(name)
    with pytest.raises(Denied, match="used up"):
        use(records, "gw-c")


def test_join_token_is_denied_with_a_wrong_secret_or_gateway_name_or_after_revocation():
    records = issued(name="gw-a")
    with pytest.raises(Denied, match="is wrong"):
        use(records, secret="d" * 32)
    with pytest.raises(Denied, match="for the name gw-a"):
        use(records, "gw-b")
    use(records).revoked = True
    with pytest.raises(Denied, match="is revoked"):
        use(records)


def test_a_token_without_limits_admits_any_number_of_gateways():
    records = issued()
    for name in ("gw-a", "gw-b", "gw-c"):
        use(records, name).used_by.append(name)
    assert use(records, "gw-d").state(NOW) == "valid"


def test_a_single_use_token_admits_one_gateway():
    records = issued(uses=1)
    use(records).used_by.append("gw-a")
    with pytest.raises(Denied, match="used up"):
        use(records, "gw-b")


def test_a_member_that_shows_a_token_holds_it_without_using_it():
    records = issued(uses=1)
    assert not records.note_holder(TOKEN.id, "wrong", "gw-a")
    assert [records.note_holder(TOKEN.id, TOKEN.secret, name) for name in ("gw-a", "gw-a", "gw-b")] == [
        True,
        False,
        True,
    ]
    assert use(records, "gw-c").known_to == ["gw-a", "gw-b"]


def test_removing_a_host_revokes_the_tokens_that_it_holds_and_reports_the_valid_ones():
    tokens = {
        "used": TokenRecord("", NOW + TTL, used_by=["gw-a"]),
        "shown": TokenRecord("", NOW + TTL, known_to=["gw-a"]),
        "expired": TokenRecord("", NOW, used_by=["gw-a"]),
        "of others": TokenRecord("", NOW + TTL, used_by=["gw-b"], known_to=["gw-c"]),
    }
    assert Records(tokens).revoke_tokens_of("gw-a", NOW) == ["used", "shown"]
    assert [each.state(NOW) for each in tokens.values()] == ["revoked", "revoked", "revoked", "valid"]


def test_an_unknown_token_is_denied():
    with pytest.raises(Denied, match="is wrong"):
        use(Records())


@pytest.mark.parametrize(("expired_for", "kept"), [(timedelta(days=30, seconds=-1), True), (timedelta(days=30), False)])
def test_an_expired_token_is_forgotten_after_30_days(expired_for, kept):
    records = issued()
    records.add_token(replace(TOKEN, id="e" * 8), NOW + TTL + expired_for, TTL)
    assert (TOKEN.id in records.tokens) == kept


GATEWAY_KEY, CLUSTER_KEY = "1" * 64, "2" * 64
CLUSTER = Cluster(CLUSTER_KEY, {"orch-1": Login("3" * 64, "orch-user")}, {"pod-a": Login("4" * 64, "pod-user")})
GATEWAY_USERS = {"bgplb-node-gw-a_111111111111": "bgplb-node-gw-a"}
CLUSTER_USERS = {"orch-user": "bgplb-orchestrator", "pod-user": "bgplb-node-pod-a"}


@pytest.mark.parametrize(
    ("cluster", "revoked", "users"),
    [
        (None, [], GATEWAY_USERS),
        (CLUSTER, [], GATEWAY_USERS | CLUSTER_USERS),
        (CLUSTER, [GATEWAY_KEY], CLUSTER_USERS),
        (CLUSTER, [CLUSTER_KEY], GATEWAY_USERS),
    ],
)
def test_joined_gateways_and_clusters_have_etcd_users_until_their_key_is_revoked(cluster, revoked, users):
    assert Records(gateways={"gw-a": Member(GATEWAY_KEY)}, revoked=revoked, cluster=cluster).etcd_users() == users


def test_joined_cluster_maps_each_etcd_user_to_its_daemon():
    assert CLUSTER.users() == {"orch-user": ("orchestrator", "orch-1"), "pod-user": ("node", "pod-a")}


def test_join_registry_starts_empty_and_stores_tokens_without_their_secrets(tmp_path):
    with Registry(tmp_path).locked() as records:
        assert records == Records()
        Registry(tmp_path).save(issued())
    assert use(Registry(tmp_path).read())
    assert TOKEN.secret not in (tmp_path / "registry.json").read_text()


def test_fields_missing_from_the_join_registry_file_get_their_defaults(tmp_path):
    token = '{"digest": "d", "expires": "2030-01-02T00:00:00Z"}'
    (tmp_path / "registry.json").write_text(f'{{"tokens": {{"a": {token}}}, "gateways": {{"gw-a": {{"key": "k"}}}}}}')
    records = Registry(tmp_path).read()
    found = records.tokens["a"]
    assert (found.uses, found.name, found.revoked, found.used_by, found.cluster) == (0, "", False, [], False)
    assert (records.gateways["gw-a"].listed, records.revoked, records.cluster) == (False, [], None)
    assert Cluster(CLUSTER_KEY).users() == {}


def test_join_registry_keeps_a_later_releases_fields(tmp_path):
    (file := tmp_path / "registry.json").write_text('{"later": 1}')
    Registry(tmp_path).save(issued())
    assert '"later": 1' in file.read_text()


@pytest.mark.parametrize(("text", "error"), [("{", "damaged"), ('{"schema": 2}', "schema 2 is unknown")])
def test_corrupt_join_registry_raises_an_error_instead_of_reading_as_empty(tmp_path, text, error):
    (tmp_path / "registry.json").write_text(text)
    with pytest.raises(OSError, match=error) as raised:
        Registry(tmp_path).read()
    assert (raised.value.errno, raised.value.filename) == (errno.EINVAL, str(tmp_path / "registry.json"))


def test_join_registry_lock_is_exclusive(tmp_path):
    other = os.open(tmp_path, os.O_RDONLY)
    try:
        with Registry(tmp_path).locked(), pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(other)


def test_a_shared_join_registry_publishes_each_save_at_once_unless_it_is_offline(tmp_path, monkeypatch):
    (tmp_path / "sync.enabled").touch()
    (tmp_path / "join").mkdir()
    registry, published = Registry(tmp_path / "join", b"key"), []
    target = "orchestrator.site.shared.transaction.transaction"
    monkeypatch.setattr(target, lambda *arguments: nullcontext(lambda: published.append(arguments)))
    for lock in (registry.locked(), registry.locked(offline=True)):
        with lock as records:
            registry.save(records)
            assert published == [(tmp_path, b"key")]


@pytest.mark.parametrize("uid", [0, 1000])
def test_join_registry_file_is_chowned_to_its_folders_owner_only_when_saved_by_root(tmp_path, monkeypatch, uid):
    """The unprivileged join service must be able to read what a command wrote."""
    owners, folder = [], tmp_path.stat()
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(os, "fchown", lambda _, *owner: owners.append(owner))
    Registry(tmp_path).save(Records())
    assert owners == ([] if uid else [(folder.st_uid, folder.st_gid)])


def test_a_save_after_a_nested_lock_is_still_published(tmp_path, monkeypatch):
    publish = Mock()
    monkeypatch.setattr("orchestrator.site.join.registry.is_enabled", lambda etc: True)
    monkeypatch.setattr("orchestrator.site.shared.transaction.transaction", lambda etc, key: nullcontext(publish))
    with (registry := Registry(tmp_path)).locked() as records:
        with registry.locked():
            pass
        registry.save(records)
    publish.assert_called_once()


def test_members_from_an_earlier_release_are_gateways_and_survive_a_save(tmp_path):
    cluster = '{"key": "c", "nodes": {"n": {"key": "k", "user": "u"}}}'
    (tmp_path / "registry.json").write_text(f'{{"gateways": {{"gw-a": {{"key": "k"}}}}, "cluster": {cluster}}}')
    registry = Registry(tmp_path)
    registry.save(records := registry.read())
    assert registry.read() == records
    assert not records.gateways["gw-a"].compute


@pytest.mark.parametrize(("known", "until"), [(NOW, NOW), (None, NOW + timedelta(days=90))])
def test_a_replaced_login_is_remembered_with_the_expiry_of_its_unlisted_certificates(known, until):
    cluster = Cluster("key")
    cluster.retire(Login("old", "user", known), NOW)
    assert cluster.replaced == [Login("old", "user", until)]
