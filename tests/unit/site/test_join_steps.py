"""The order in which a server admits a gateway or a cluster, and its refusals. Its files and etcd are fakes."""

import ssl
from contextlib import nullcontext
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from msgspec.structs import replace

from orchestrator.pki.authority import CA, LIFETIME, Authority
from orchestrator.pki.keys import build_csr, key_pem, new_key, subject_of
from orchestrator.site.description import ControlHost
from orchestrator.site.join import admission, client, cluster_admission, endpoint, protocol
from orchestrator.site.join.client import JoinClient
from orchestrator.site.join.protocol import Denied, JoinRequest, LoginRequest, Token, make_csr, read_csr, user_of
from orchestrator.site.join.records import Cluster, Login, Member, Records
from orchestrator.store.port import Unavailable
from tests.support.cli.forgeries import with_wrong_signature

NOW = datetime(2030, 1, 1, tzinfo=UTC)
AUTHORITY = Authority(CA, NOW, 3650)
TOKEN = Token("1", "secret", "")
KEY, OTHER_KEY = new_key(), new_key()
RENEWAL = JoinRequest(make_csr("gw", KEY))
JOIN = replace(RENEWAL, token_id=TOKEN.id, token_secret=TOKEN.secret)
APPLICANT = read_csr(JOIN.csr)
USER = user_of("gw", APPLICANT.key)
CLUSTER = replace(JOIN, csr=build_csr(protocol.CLUSTER, KEY).decode())
NAMELESS = x509.CertificateSigningRequestBuilder(x509.Name([])).sign(load_pem_private_key(KEY, None), SHA256())


def named(*names):
    return [SimpleNamespace(name=name) for name in names]


class Server:
    """A server's registry, manifests and etcd. `steps` has each change."""

    def __init__(self):
        self.records, self.steps, self.listed, self.etcd_users, self.now = Records(), [], ["listed"], {}, NOW
        self.site = SimpleNamespace(edges=["edge"], orchestrators=named("orch"), gateways=named("bundled"))
        self.manifests, self.group, self.kubernetes, self.tunnel_port = "manifests", "home", False, 51820
        self.all_hosts = self.servers = [ControlHost(name="first", address="192.0.2.1")]
        self.log = Mock()
        self.admission = admission.Admission(Path("etc"), *map(str.encode, (AUTHORITY.pem, AUTHORITY.key)), None, self)
        self.admission._registry, self.admission._access = self, {self: self}.__getitem__

    def __call__(self):
        return self.now

    def add_token(self, **role):
        self.records.add_token(TOKEN, NOW, timedelta(hours=1), **role)

    def locked(self):
        return nullcontext(deepcopy(self.records))

    def save(self, records):
        self.records = deepcopy(records)
        self.steps.append("save")

    def edit_group(self, folder, group, name, *, member, dry_run=False):
        assert (folder, group, member) == ("manifests", "home", True)
        if name == "unlistable":
            raise Denied("the manifest would be invalid")
        if not dry_run:
            self.listed.append(name)
            self.steps.append("list")

    def valid_manifests(self, folder):
        assert folder == "manifests"
        return SimpleNamespace(edge_gateways=[SimpleNamespace(gateways=self.listed, edges=named("other-edge"))])

    def ranges(self, server, avoid):
        assert server is self and "no prefix" not in avoid
        return {"ipv4": "10.88.0.0/16"}, {"ipv4": "10.99.0.0/16" if "10.88.0.0/24" in avoid else "10.88.0.0/16"}

    async def users(self, gateway):
        return [user for user, name in self.etcd_users.items() if name == gateway]

    async def grant(self, gateway, user):
        self.etcd_users[user] = gateway
        self.steps.append("grant")

    async def set_cluster_users(self, users):
        self.etcd_users = users
        self.steps.append("grant")

    async def ask(self, request):
        self.steps.clear()
        reply = await self.admission._answer(request)
        assert reply.orchestrators == [{"name": "first", "address": "192.0.2.1"}]
        return reply

    async def denies(self, request, reason):
        for dry_run in (True, False):
            with pytest.raises(Denied, match=reason):
                await self.ask(replace(request, dry_run=dry_run))
            assert self.steps == []


@pytest.fixture
def server(monkeypatch):
    server = Server()
    monkeypatch.setattr(admission, "read_server", {Path("etc"): server}.__getitem__)
    monkeypatch.setattr(admission, "is_enabled", {Path("etc"): False}.__getitem__)
    monkeypatch.setattr(admission, "edit_group", server.edit_group)
    monkeypatch.setattr(admission, "valid_manifests", server.valid_manifests)
    monkeypatch.setattr(admission, "_ranges", server.ranges)
    monkeypatch.setattr(admission, "set_tunnel", lambda *arguments: server.steps.append(arguments))
    monkeypatch.setattr(cluster_admission, "new_tunnel", lambda port: {"portBase": port})
    monkeypatch.setattr(cluster_admission, "group_manifest", lambda server, tunnel: {server.group: tunnel})
    for module in (admission, cluster_admission):
        monkeypatch.setattr(module, "structlog", Mock(get_logger=lambda: Mock(info=server.log)))
    return server


def login_of(pem):
    certificate = x509.load_pem_x509_certificate(pem.encode())
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(AUTHORITY.pem.encode()))
    return certificate.subject, certificate.public_key(), certificate.not_valid_after_utc


@pytest.mark.parametrize("compute", [False, True])
async def test_a_host_is_recorded_before_it_gets_its_user_and_only_a_gateway_is_listed(server, compute):
    server.add_token(compute=compute, name="gw")
    reply = await server.ask(replace(JOIN, compute=compute, dry_run=True))
    assert (reply.certificate, reply.compute, server.steps) == ("", compute, [])
    reply = await server.ask(replace(JOIN, compute=compute))
    assert server.steps == ["save", "grant", *["list", "save"] * (not compute)]
    assert (server.etcd_users, server.listed) == ({USER: "gw"}, ["listed", *["gw"] * (not compute)])
    assert server.records.gateways == {"gw": Member(APPLICANT.key, True, NOW, compute)}
    assert (server.records.tokens["1"].used_by, reply.compute) == (["gw"], compute)
    assert login_of(reply.certificate) == (subject_of(USER), APPLICANT.public_key, NOW + LIFETIME)
    assert reply.servers == [each.model_dump() for each in server.servers]
    server.log.assert_called_once_with("compute node joined" if compute else "gateway joined", gateway="gw")


@pytest.mark.parametrize("compute", [False, True])
async def test_only_a_new_gateway_can_move_the_tunnels_range(server, compute):
    server.add_token(compute=compute)
    request, moved = replace(JOIN, compute=compute, avoid=["10.88.0.0/24"]), {"ipv4": "10.99.0.0/16"}
    assert (await server.ask(replace(request, dry_run=True))).ranges == ({} if compute else moved)
    await server.ask(request)
    assert server.steps[0] == ("save" if compute else ("manifests", "home", moved))
    assert (call("tunnel ranges changed", gateway="gw", ranges=moved) in server.log.mock_calls) != compute
    assert (await server.ask(replace(request, dry_run=True))).ranges == ({} if compute else moved)
    await server.ask(replace(request, avoid=["no prefix"]))
    assert server.steps == ["grant"]


async def test_a_gateway_that_cannot_be_listed_does_not_use_its_token(server):
    server.add_token()
    await server.denies(replace(JOIN, csr=make_csr("unlistable", KEY)), "would be invalid")


async def test_a_servers_request_is_never_taken_for_a_gateways(server):
    server.admission._process_server = AsyncMock()
    await server.admission._answer(request := replace(JOIN, server={"name": "new"}))
    server.admission._process_server.assert_called_once_with(request, server.records, server)


async def test_a_join_that_etcd_interrupts_has_used_its_token_and_can_be_repeated(server, monkeypatch):
    server.add_token(uses=1)
    with monkeypatch.context() as patch, pytest.raises(Unavailable):
        patch.setattr(server, "grant", AsyncMock(side_effect=Unavailable("etcd")))
        await server.ask(JOIN)
    await server.denies(replace(JOIN, csr=make_csr("second", OTHER_KEY)), "used up")
    await server.ask(JOIN)
    assert server.steps == ["grant", "list", "save"]


async def test_a_member_that_repeats_its_join_with_another_token_is_recorded_as_its_holder(server):
    server.records.gateways["gw"] = Member(APPLICANT.key, True, NOW)
    server.add_token()
    await server.ask(JOIN)
    assert (server.records.tokens["1"].known_to, server.records.tokens["1"].used_by) == (["gw"], [])


async def test_a_renewal_needs_no_token_and_does_not_list_the_gateway_again(server):
    server.records.gateways["gw"] = Member(APPLICANT.key, listed=True)
    await server.ask(RENEWAL)
    assert (server.steps, server.records.gateways["gw"].unlisted_until) == (["save", "grant"], NOW + LIFETIME)
    reply = await server.ask(replace(RENEWAL, previous=AUTHORITY.certify(USER, APPLICANT.public_key)))
    assert (server.steps, login_of(reply.certificate)[2]) == (["grant"], NOW + timedelta(days=3650))
    server.log.assert_called_with("certificate renewed", gateway="gw")


@pytest.mark.parametrize(
    "revoked", [APPLICANT.key, APPLICANT.key[:12] + "another key with the same etcd user"], ids=["key", "same user"]
)
async def test_a_removed_key_is_refused_even_with_a_token_or_as_a_member(server, revoked):
    server.add_token()
    server.records.revoked = [APPLICANT.key[:11] + "x", revoked]
    await server.denies(JOIN, "was removed")
    server.records.gateways["gw"] = Member(APPLICANT.key)
    await server.denies(RENEWAL, "was removed")


@pytest.mark.parametrize("name", ["edge", "orch", "bundled", "listed", "other-edge", "member", "in-etcd"])
async def test_a_token_does_not_give_the_name_of_another_host(server, name):
    server.add_token()
    server.records.gateways["member"], server.etcd_users["user"] = Member("key"), "in-etcd"
    server.records.returning = [name] * (name != "listed")
    await server.denies(replace(JOIN, csr=make_csr(name, KEY)), "is taken")


async def test_only_a_gateway_returns_to_its_listed_name_after_a_restore_with_new_keys(server):
    server.records.returning, server.listed = ["gw", "later"], ["gw"]
    server.add_token(compute=True)
    await server.denies(replace(JOIN, compute=True), "is taken")
    server.add_token()
    await server.ask(JOIN)
    assert (server.steps, server.records.returning) == (["save", "grant"], ["later"])


async def test_a_host_needs_a_valid_token_or_its_own_key(server):
    await server.denies(RENEWAL, "does not know gw")
    server.add_token(name="other")
    await server.denies(JOIN, "for the name other")
    server.add_token()
    await server.denies(replace(JOIN, token_secret="wrong"), "token is wrong")
    server.now += timedelta(hours=1)
    await server.denies(JOIN, "expired")
    server.records.gateways["gw"] = Member("another key")
    await server.denies(RENEWAL, "token is wrong")


async def test_a_server_takes_only_its_kind_of_applicant(server, monkeypatch):
    server.add_token(cluster=True)
    await server.denies(CLUSTER, "takes no cluster")
    server.add_token()
    server.kubernetes = True
    await server.denies(JOIN, "Kubernetes nodes")
    monkeypatch.setattr(admission, "read_server", lambda _: None)
    await server.denies(JOIN, "turned off")


@pytest.mark.parametrize(
    ("records", "sent", "reason"),
    [
        (Records(gateways={"gw": Member(APPLICANT.key)}), RENEWAL, ""),
        (Records(revoked=[APPLICANT.key]), RENEWAL, ""),
        (Records(cluster=Cluster(APPLICANT.key)), CLUSTER, ""),
        (Records(cluster=Cluster(APPLICANT.key)), RENEWAL, "does not know gw"),
        (Records(gateways={"gw": Member("another key")}), RENEWAL, "token is wrong"),
        (Records(), replace(CLUSTER, token_id=""), "token is wrong"),
        (Records(), JOIN, "token is wrong"),
        (Records(), replace(JOIN, server={"name": "new"}), "token is wrong"),
        (None, JOIN, ""),
    ],
    ids=range(9),
)
async def test_a_stranger_does_not_get_the_lock_of_several_servers(server, monkeypatch, records, sent, reason):
    server.add_token()
    latest = {(Path("etc"), AUTHORITY.key.encode()): records or server.records}
    monkeypatch.setattr(admission, "is_enabled", lambda _: True)
    monkeypatch.setattr(admission, "latest_records", AsyncMock(side_effect=lambda *arguments: latest[arguments]))
    server.locked = Mock(side_effect=BlockingIOError)
    with pytest.raises(Denied, match=reason) if reason else pytest.raises(BlockingIOError):
        await server.ask(sent)


def logins(*names, key=KEY, previous=None):
    csr = make_csr("any", key)
    asked = [LoginRequest("orchestrator" if x.startswith("orch") else "node", x, csr, previous) for x in names]
    return replace(CLUSTER, logins=asked)


@pytest.fixture
def cluster(server):
    server.kubernetes = True
    server.add_token(cluster=True)
    return server


async def test_a_cluster_is_recorded_before_its_daemons_get_their_users(cluster):
    assert ((await cluster.ask(replace(logins("a"), dry_run=True))).certificates, cluster.steps) == ([], [])
    names = "orch-1", "a" * 40, "b" * 63
    reply = await cluster.ask(logins(*names))
    assert (cluster.steps, cluster.records.tokens["1"].used_by) == (["save", "grant"], ["cluster"])
    assert list(cluster.etcd_users.values()) == list(zip(("orchestrator", "node", "node"), names, strict=True))
    stems = ["bgplb-orchestrator-orch-1", f"bgplb-node-{'a' * 40}", f"bgplb-node-{'b' * 39}+"]
    assert [user[:-13] for user in cluster.etcd_users] == stems
    expected = [(subject_of(user), APPLICANT.public_key, NOW + LIFETIME) for user in cluster.etcd_users]
    assert (list(map(login_of, reply.certificates)), reply.group) == (expected, {"home": {"portBase": 51820}})
    cluster.log.assert_called_once_with("cluster logins issued", users=list(cluster.etcd_users))


async def test_a_daemon_keeps_its_user_with_its_key_and_no_user_is_given_out_twice(cluster):
    await cluster.ask(logins("a", "b"))
    first, other = before = list(cluster.etcd_users)
    cluster.now += timedelta(days=1)
    previous = AUTHORITY.certify(first, APPLICANT.public_key)
    reply = await cluster.ask(replace(logins("a", previous=previous), token_id=""))
    assert (list(cluster.etcd_users), login_of(*reply.certificates)[2]) == (before, NOW + timedelta(days=3650))
    for key in (OTHER_KEY, KEY):
        await cluster.ask(logins("a", key=key))
    oldest, second = cluster.records.cluster.replaced
    assert oldest == Login(APPLICANT.key, first, NOW) and second.unlisted_until == cluster.now
    assert other in cluster.etcd_users and len({*cluster.etcd_users, first, second.user}) == 4


async def test_a_login_of_an_earlier_release_gets_the_end_of_its_unrecorded_certificates(cluster):
    cluster.records.cluster = Cluster(APPLICANT.key, nodes={x: Login(APPLICANT.key, x) for x in "ab"})
    await cluster.ask(logins("a"))
    await cluster.ask(logins("b", key=OTHER_KEY))
    saved = cluster.records.cluster
    assert saved.nodes["a"].unlisted_until == saved.replaced[0].unlisted_until == NOW + LIFETIME


@pytest.mark.parametrize("name", ["orch-4", "edge", "first", "a/b", "a" * 32 + "." + "a" * 31, "a\n"])
async def test_a_cluster_gets_no_login_under_another_name(cluster, name):
    await cluster.denies(logins("a", name), r"must be (one of|different from|.*DNS)")


async def test_a_removed_or_second_cluster_is_refused(cluster):
    cluster.add_token(cluster=True, name="gw")
    await cluster.denies(CLUSTER, "for the name gw, not ;")
    cluster.records.cluster = Cluster("another key")
    await cluster.denies(CLUSTER, "already has a cluster")
    await cluster.denies(replace(CLUSTER, token_secret="wrong"), "token is wrong")
    cluster.records.cluster, cluster.records.revoked = Cluster(APPLICANT.key), [APPLICANT.key]
    await cluster.denies(CLUSTER, "was removed")


@pytest.mark.parametrize(
    ("csr", "reason"),
    [
        (b"text", "PEM"),
        (with_wrong_signature(JOIN.csr.encode()), "its own P-256 key"),
        (build_csr(protocol.CLUSTER, key_pem(ec.generate_private_key(ec.SECP384R1()))), "its own P-256 key"),
        (build_csr(USER, OTHER_KEY), "neither"),
        (build_csr("root", KEY), "neither"),
        (build_csr(user_of("a/b", APPLICANT.key), KEY), "neither"),
        (NAMELESS.public_bytes(Encoding.PEM), "neither"),
    ],
    ids=range(7),
)
def test_a_request_must_prove_the_key_of_the_user_that_it_names(csr, reason):
    with pytest.raises(Denied, match=reason):
        read_csr(csr.decode())


async def test_a_host_trusts_only_the_pinned_ca(monkeypatch):
    other = Authority(CA, NOW, 1)
    ca = x509.load_pem_x509_certificate(AUTHORITY.pem.encode())
    monkeypatch.setattr(JoinClient, "_request", send := AsyncMock(return_value=(AUTHORITY.pem + other.pem).encode()))
    assert await JoinClient("server").fetch_ca(protocol.pin_of(ca)) == AUTHORITY.pem
    send.assert_called_once_with("GET", protocol.CA_PATH, None, False)
    for answer in (other.pem, other.certify(CA, ca.public_key()), "text"):
        send.return_value = answer.encode()
        with pytest.raises(Denied, match="token was not sent"):
            await JoinClient("server").fetch_ca(protocol.pin_of(ca))


def test_a_token_is_sent_only_to_the_endpoint_of_that_ca():
    tls = client._verifying(AUTHORITY.pem)
    assert (tls.verify_mode, tls.check_hostname, tls.hostname_checks_common_name) == (ssl.CERT_REQUIRED, True, False)
    assert (tls.minimum_version, tls.cert_store_stats()["x509"]) == (ssl.TLSVersion.TLSv1_3, 1)


def test_the_endpoint_limits_each_source_and_all_together():
    clock = Mock(**{"now.return_value": 100})
    served = endpoint.Endpoint(None, b"", None, clock)
    allowed = 2 * endpoint.MAX_REQUESTS_PER_WINDOW
    assert [served._within_limits("a") for _ in range(allowed + 1)] == [True] * allowed + [False]
    served._request_counts.update(map(str, range(endpoint.MAX_SOURCES - 1)))
    assert (served._within_limits("1"), served._within_limits("b")) == (True, False)
    clock.now.return_value = 100 + endpoint.WINDOW_S
    for source, limit in (("a", endpoint.MAX_OPEN_PER_SOURCE), ("others", endpoint.MAX_OPEN)):
        for count in (limit - 1, limit):
            served._open = {type("Socket", (), {"fileno": int})(): source for _ in range(count)}
            assert served._within_limits("a") == (count < limit)
    sources = map(endpoint.source_of, ("2001:db8::%eth0", "2001:db8::8000:0:0:1", "::ffff:192.0.2.1", "192.0.2.1"))
    assert list(sources) == ["2001:db8::/64"] * 2 + ["192.0.2.1"] * 2
