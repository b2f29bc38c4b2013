"""A removal revokes keys, then certificates, then etcd users, so that no step can be undone. All three are fakes."""

import json
from contextlib import nullcontext
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.config.problems import ConfigError
from orchestrator.pki.authority import serial_of
from orchestrator.site import generate
from orchestrator.site.etcd import lockout
from orchestrator.site.etcd.lockout import Outcome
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
    tokens.revoke_token(server.env, token.id)
    assert [each.state(NOW) for each in server.records.tokens.values()] == ["revoked", "valid"]


def test_a_refused_token_command_saves_nothing(server):
    server.kubernetes = True
    with pytest.raises(BgplbError, match="--role compute") as created:
        tokens.create_token(server.env, HOUR, 0, "", compute=True)
    with pytest.raises(BgplbError, match="no token has the ID") as revoked:
        tokens.revoke_token(server.env, "1")
    assert (created.value.code, revoked.value.code, server.steps) == (ExitCode.BAD_INPUT, ExitCode.NOT_FOUND, [])


@pytest.mark.parametrize("error", [None, OSError("no CA key")])
def test_etcd_restarts_only_with_the_new_crl_and_a_failure_is_a_gap(server, monkeypatch, error):
    steps = Mock(_update_member=AsyncMock(return_value=""), **{"update_crl.side_effect": error})
    for name in (order := ["update_crl", "_update_member", "_check_members"]):
        monkeypatch.setattr(lockout, name, getattr(steps, name))
    certificates = lockout.Certificates({"user"}, {77})
    outcome = lockout.lock_out(server.env, server.env.etc / revocation.SITE_FILE, Mock(), certificates)
    assert ([each[0] for each in steps.mock_calls], bool(outcome.gaps)) == (order[:1] if error else order, bool(error))
    assert steps.update_crl.call_args.kwargs == {"add": {77, serial_of("user")}}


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
