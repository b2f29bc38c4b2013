"""A removal revokes keys, then certificates, then etcd users, so that no step can be undone. All three are fakes."""

import json
from contextlib import nullcontext
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError
from orchestrator.pki.authority import LIFETIME, serial_of
from orchestrator.site import generate
from orchestrator.site.etcd.lockout import Certificates, Outcome
from orchestrator.site.join.records import Cluster, Login, Member, Records
from orchestrator.site.setup import revocation, tokens

NOW = datetime(2030, 1, 1, tzinfo=UTC)
HOUR = timedelta(hours=1)


class Server:
    """`steps` has each change, and `revoked` the keys that were saved as revoked when etcd was first changed."""

    def __init__(self, etc):
        self.records, self.steps, self.revoked, self.gaps, self.selected = Records(), [], None, [], []
        self.kubernetes, self.manifests, self.gateways, self.etcd_users = False, "manifests", [], []
        self.env = SimpleNamespace(etc=etc, wall_ms=lambda: NOW.timestamp() * 1000, report=Mock())

    def locked(self):
        return nullcontext(deepcopy(self.records))

    def save(self, records):
        self.records = deepcopy(records)
        self.steps.append("save")

    def lock_out(self, env, file, access, certificates):
        assert (env, file, access) == (self.env, self.env.etc / revocation.SITE_FILE, self)
        self.revoked, self.certificates = self.records.revoked, certificates
        self.steps.append(certificates.users)
        return Outcome(list(self.gaps))

    async def users(self, gateway):
        return self.etcd_users if gateway == "gw" else []

    async def revoke(self, gateway):
        self.steps.append(f"delete {gateway}")

    async def set_cluster_users(self, users):
        self.steps.append(users)

    def removal(self):
        removal = revocation._GatewayRemoval(self.env, "gw", self.env.etc / revocation.SITE_FILE, self)
        removal._status = lambda: {"gateways": [{"name": name} for name in self.selected], "edges": []}
        return removal


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(tmp_path)
    (tmp_path / revocation.REGISTRY_DIR).mkdir()
    for module in (revocation, tokens):
        monkeypatch.setattr(module, "Registry", {tmp_path / revocation.REGISTRY_DIR: server}.__getitem__)
        monkeypatch.setattr(module, "require_server", lambda env: env.etc and server)
    monkeypatch.setattr(revocation, "root_access", lambda env, *_: env.etc and server)
    monkeypatch.setattr(revocation, "lock_out", server.lock_out)
    monkeypatch.setattr(tokens, "ca_pin", lambda env: env.etc and "0" * 64)
    return server


def test_a_gateway_loses_its_key_then_its_certificates_then_its_users(server):
    server.records = Records(gateways={"gw": Member("key", unlisted_until=NOW), "b": Member("b")}, revoked=["earlier"])
    server.etcd_users = ["bgplb-node-gw_unrecorded"]
    (gap,) = server.removal().revoke().gaps
    assert server.steps == ["save", {"bgplb-node-gw_key", *server.etcd_users}, "delete gw", "save"]
    assert server.certificates.unlisted_until == [NOW]
    assert (server.revoked, list(server.records.gateways), "gw_unrecorded" in gap) == (["earlier", "key"], ["b"], True)


def test_a_gateway_loses_the_token_that_it_joined_with(server):
    token = tokens.create_token(server.env, HOUR, 0, "")
    server.records.gateways["gw"], server.records.tokens[token.id].used_by = Member("key"), ["gw"]
    server.removal().revoke()
    assert server.records.tokens[token.id].state(NOW) == "revoked"
    assert f"token {token.id} is revoked, because gw has it" in server.env.report.call_args.args[0]


def test_a_gateway_that_did_not_join_by_token_is_cut_off_too(server):
    (server.env.etc / revocation.REGISTRY_DIR).rmdir()
    server.etcd_users, server.locked = ["bgplb-node-gw"], None
    server.removal().revoke()
    assert server.steps == [{"bgplb-node-gw"}, "delete gw"]


@pytest.mark.parametrize("gaps", [[], ["a member is down"]])
def test_a_nodes_login_is_remembered_until_its_certificates_are_revoked(server, gaps):
    server.records.cluster = Cluster("key", nodes={"gw": Login("k", "user")}, replaced=[Login("j", "earlier", NOW)])
    server.selected, server.gaps = ["gw"], gaps
    with pytest.raises(BgplbError, match="still selects") as refused:
        server.removal().revoke_node(False)
    assert (refused.value.code, server.steps) == (ExitCode.REFUSED, [])
    server.removal().revoke_node(True)
    assert server.steps == ["save", {"earlier", "user"}, "delete gw", *["save"] * (not gaps)]
    saved = server.records.cluster
    assert (saved.nodes, [each.user for each in saved.replaced]) == ({}, ["earlier", "user"] if gaps else [])


@pytest.mark.parametrize("cluster", [None, Cluster("key")])
def test_an_unknown_node_is_not_removed(server, cluster):
    server.records.cluster, server.selected = cluster, ["other"]
    with pytest.raises(BgplbError, match="nothing to remove"):
        server.removal().revoke_node(False)
    server.etcd_users = ["left"]
    server.removal().revoke_node(False)
    assert server.steps == [{"left"}, "delete gw"]


def test_a_cluster_loses_its_key_and_all_tokens_then_its_certificates_then_its_users(server):
    with pytest.raises(BgplbError, match="has no cluster") as refused:
        revocation.remove_cluster(server.env)
    assert (refused.value.code, server.steps) == (ExitCode.NOT_FOUND, [])
    server.kubernetes = True
    token = tokens.create_token(server.env, HOUR, 0, "")
    server.records.cluster = Cluster("key", {"orch-1": Login("", "o")}, {"gw": Login("", "n")}, [Login("", "old")])
    server.records.revoked, server.steps = ["earlier"], []
    revocation.remove_cluster(server.env)
    assert (server.steps, server.revoked) == (["save", {"o", "n", "old"}, {}, "delete gw", "save"], ["earlier", "key"])
    assert (server.records.cluster, server.records.tokens[token.id].state(NOW)) == (None, "revoked")
    assert server.certificates.serials == {revocation.cluster_serial("key")}
    revocation.remove_cluster(server.env)
    reports = [each.args[0] for each in server.env.report.mock_calls]
    assert reports == ["the cluster's access is revoked", "no cluster has joined"]


@pytest.mark.parametrize(
    ("kubernetes", "options", "role", "uses"),
    [
        (False, {}, "gateway", 3),
        (False, {"compute": True}, "compute", 3),
        (False, {"for_servers": True}, "server", 3),
        (True, {"for_servers": True}, "server", 3),
        (True, {}, "cluster", 1),
    ],
)
def test_a_token_has_the_limits_that_it_was_created_with_until_it_is_revoked(server, kubernetes, options, role, uses):
    server.kubernetes = kubernetes
    token, other = (tokens.create_token(server.env, HOUR, 3, "gw", **options) for _ in range(2))
    assert token == token.parse(token.text()) and token.secret != other.secret
    saved = server.records.find_token(token.id, token.secret)
    assert (saved.role, saved.uses, saved.name, saved.expires) == (role, uses, "gw", NOW + HOUR)
    assert [tokens.revoke_token(server.env, token.id) for _ in range(2)] == [True, False]
    assert [each.state(NOW) for each in server.records.tokens.values()] == ["revoked", "valid"]


def test_a_refused_token_command_saves_nothing(server):
    server.kubernetes = True
    with pytest.raises(BgplbError, match="--role compute") as created:
        tokens.create_token(server.env, HOUR, 0, "", compute=True)
    with pytest.raises(BgplbError, match="no token has the ID") as revoked:
        tokens.revoke_token(server.env, "1")
    assert (created.value.code, revoked.value.code, server.steps) == (ExitCode.BAD_INPUT, ExitCode.NOT_FOUND, [])


@pytest.mark.parametrize("kubernetes", [False, True])
@pytest.mark.parametrize("force", [False, True])
def test_a_gateway_is_drained_unless_forced_then_cut_off_and_only_then_unlisted(server, monkeypatch, kubernetes, force):
    def remove(file=None):
        revocation.remove_gateway(server.env, "gw", file, force=force, timeout_s=9)

    site, file = Mock(kubernetes=kubernetes, orchestrators=["a"]), server.env.etc / revocation.SITE_FILE
    steps = Mock(**{f"{name}.return_value": Outcome(["a member is down"]) for name in ("revoke", "revoke_node")})
    monkeypatch.setattr(revocation, "load", lambda *arguments: {(file, revocation.Site): site}[arguments])
    monkeypatch.setattr(revocation, "_GatewayRemoval", removal := Mock(return_value=steps))
    file.parent.mkdir()
    file.touch()
    with pytest.raises(BgplbError, match="absent does not exist") as refused:
        remove(file.with_name("absent"))
    remove()
    assert (refused.value.code, removal.call_args_list) == (ExitCode.NOT_FOUND, [call(server.env, "gw", file, site)])
    on_hosts = [call.require_known(), *[call.drain(9)] * (not force), call.revoke(), call.unlist()]
    assert steps.mock_calls == [*([call.revoke_node(force)] if kubernetes else on_hosts), call.await_edges(9)]
    warning, report = (each.args[0] for each in server.env.report.mock_calls)
    assert warning == "warning: a member is down" and "NOT fully ended" in report
    if not kubernetes:
        for site.join, site.orchestrators in ((None, ["a"]), (Mock(), ["a", "b"])):
            remove()
            assert server.env.report.call_args.args[0].startswith("next: bgplb site apply")


@pytest.mark.parametrize(
    ("suffix", "has_user", "serial", "is_revoked"),
    [
        (".pem", False, serial_of("bgplb-node-gw"), True),
        (".pem", True, 77, True),
        (".revoked", True, 77, True),
        (".revoked", False, 77, False),
    ],
    ids=["listed", "from an earlier release", "a repeat", "of an earlier gateway"],
)
def test_a_generated_certificate_is_revoked_and_kept_as_a_mark(
    server, monkeypatch, suffix, has_user, serial, is_revoked
):
    mark = generate.revoked_certificate(server.env.etc / revocation.SITE_FILE, "gw")
    mark.parent.mkdir(parents=True)
    (file := mark.with_suffix(suffix)).touch()
    issued = SimpleNamespace(serial_number=serial, not_valid_after_utc=NOW)
    monkeypatch.setattr(revocation, "read_certificate", {file: issued}.get)
    server.etcd_users = ["bgplb-node-gw"] * has_user
    gaps = server.removal().revoke().gaps
    expected = Certificates({"bgplb-node-gw"}, {serial}, [NOW] * (serial == 77)) if is_revoked else Certificates()
    assert (server.certificates, [*mark.parent.iterdir()]) == (expected, [mark])
    assert ["revoked none" in gap for gap in gaps] == [True] * (not is_revoked)


def test_a_member_from_an_earlier_release_may_have_a_certificate_for_a_whole_lifetime(server):
    server.records = Records(gateways={"gw": Member("key")})
    server.removal().revoke()
    assert server.certificates.unlisted_until == [NOW + LIFETIME]


def test_a_damaged_certificate_stops_the_removal_before_any_user_is_deleted(server):
    mark = generate.revoked_certificate(server.env.etc / revocation.SITE_FILE, "gw")
    mark.parent.mkdir(parents=True)
    mark.with_suffix(".pem").touch()
    with pytest.raises(BgplbError, match=f"^{mark.parent}: "):
        server.removal().revoke()
    assert server.steps == []


@pytest.mark.parametrize("is_listed", [False, True])
def test_only_the_removed_gateways_key_and_bundle_are_deleted(server, monkeypatch, is_listed):
    file = server.env.etc / revocation.SITE_FILE
    names = {"pki/bgplb-node-gw.key", "pki/bgplb-node-b.key", "machines/gw.yaml", "machines/b.yaml"}
    for path in map(file.parent.joinpath, names):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    server.gateways = [SimpleNamespace(name="gw" if is_listed else "b")]
    monkeypatch.setattr(revocation, "remove_from_site", unlist := Mock())
    for _ in range(2):
        server.removal().revoke()
    deleted = {name for name in names if not (file.parent / name).exists()}
    assert deleted == {"pki/bgplb-node-gw.key", *["machines/gw.yaml"] * is_listed}
    assert unlist.mock_calls == [call(file, "gw")] * 2 * is_listed


def test_a_site_file_does_not_make_a_revoked_certificate_valid_again(tmp_path, monkeypatch):
    site = {"orchestrators": [{"name": "orch", "address": "192.0.2.1"}], "edges": ["edge"], "manifests": "manifests"}
    (file := tmp_path / "site.yaml").write_text(
        json.dumps(site | {"gateways": [{"name": "gw", "address": "10.0.0.1"}]})
    )
    (tmp_path / "pki").mkdir()
    monkeypatch.setattr(generate, "read_folder", lambda _: Mock(edge_gateways=()))
    monkeypatch.setattr(generate, "_files_to_ship", lambda *_: {})
    generate.revoked_certificate(file, "gw").touch()
    with pytest.raises(ConfigError, match="valid again"):
        generate.read(file)
