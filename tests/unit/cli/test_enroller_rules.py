"""Whom the enroller gives a certificate, and which copy of its keys it trusts. The API server is a fake."""

import base64
import json
from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, call

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from orchestrator.kube.api.client import ApiError
from orchestrator.kube.enrolment import enroller
from orchestrator.kube.enrolment import secrets as enrolment_secrets
from orchestrator.kube.enrolment.enroller import NODE_CLAIM, REQUESTS, Request, validate_request
from orchestrator.kube.enrolment.secrets import IDENTITY, LABELS, MANAGER, KeptSecret
from orchestrator.pki.authority import CA, Authority
from orchestrator.pki.keys import InvalidRequest, new_key, subject_of
from orchestrator.store.port import Unavailable
from tests.support.cli.forgeries import with_wrong_signature

NOW = datetime(2030, 1, 1, tzinfo=UTC)
AUTHORITY = Authority(CA, NOW, 3650)
KEY = ec.generate_private_key(ec.SECP256R1())


def csr(name="bgplb-node-gw-a", key=KEY, extension=None, group=None):
    groups = [x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, group)] if group else []
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([*subject_of(name), *groups]))
    builder = builder.add_extension(extension, True) if extension else builder
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


def request(name="r", node="gw-a", second=0, status=None, **changes):
    spec = {
        "request": csr(f"bgplb-node-{node}"),
        "username": "system:serviceaccount:ns:bgplb-node",
        "usages": ["digital signature", "client auth"],
        "extra": {NODE_CLAIM: [node]},
    }
    metadata = {"name": name, "creationTimestamp": f"2030-01-01T00:00:0{second}Z"}
    return msgspec.convert({"metadata": metadata, "spec": spec | changes, "status": status or {}}, Request)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"username": "system:serviceaccount:other:bgplb-node"}, "the requester must be"),
        ({"username": "system:serviceaccount:ns:bgplb-node2"}, "the requester must be"),
        ({"extra": {}}, "bound to a pod"),
        ({"extra": {NODE_CLAIM: ["gw-a", "gw-b"]}}, "bound to a pod"),
        ({"usages": ["client auth"]}, "spec.usages"),
        ({"usages": ["client auth", "digital signature", "server auth"]}, "spec.usages"),
        ({"request": b"text"}, "PEM"),
        ({"request": with_wrong_signature(csr())}, "its own key"),
        ({"request": csr(key=ec.generate_private_key(ec.SECP384R1()))}, "P-256"),
        ({"request": csr(extension=x509.BasicConstraints(True, None))}, "no extensions"),
        ({"request": csr("bgplb-node-gw-b")}, "the subject"),
        ({"request": csr("root")}, "the subject"),
        ({"request": csr(group="root")}, "the subject"),
    ],
)
def test_a_request_for_anything_but_the_nodes_own_login_is_invalid(change, reason):
    with pytest.raises(InvalidRequest, match=reason):
        validate_request(request(**change), "ns")


class Cluster:
    """An enroller for the gateways gw-a and gw-b, and the compute node worker. `steps` has what it did."""

    def __init__(self):
        self.steps, self.status, self.admit = [], {}, AsyncMock(side_effect=lambda node: self.steps.append(node))
        self.enroller = enroller.Enroller(self, "clock", AUTHORITY, self.admit, lambda: NOW, "ns", ["worker"])
        self.enroller._peers.objects = {name: SimpleNamespace(spec={"nodeName": name}) for name in ("gw-a", "gw-b")}
        self.log = self.enroller._log = Mock()

    def in_group(self, name):
        return name

    async def call(self, method, path, *, body, content):
        assert (method, content) == ("PATCH", "application/merge-patch+json")
        conditions = (f"{x['type']}={x['status']}" for x in body["status"].get("conditions", ()))
        self.steps.append(" ".join([path.removeprefix(f"{REQUESTS.path}/"), *conditions]))
        self.status |= body["status"]

    async def answer(self, *requests):
        self.enroller._requests.objects = dict(enumerate(requests))
        for each in self.enroller._pending():
            await self.enroller._process(each)
        return self.steps


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(enroller, "Informer", lambda *_, **__: Mock())
    return Cluster()


def marked(kind):
    return {"conditions": [{"type": kind}]}


@pytest.mark.parametrize("node", ["gw-a", "worker"])
async def test_a_node_gets_its_etcd_user_and_then_its_certificate(cluster, node):
    assert await cluster.answer(request(node=node)) == [node, "r/approval Approved=True", "r/status"]
    own, ca = x509.load_pem_x509_certificates(base64.b64decode(cluster.status["certificate"]))
    assert base64.b64decode(cluster.status["certificate"]) == own.public_bytes(Encoding.PEM) + AUTHORITY.pem.encode()
    own.verify_directly_issued_by(ca)
    assert (own.subject, own.public_key()) == (subject_of(f"bgplb-node-{node}"), KEY.public_key())


@pytest.mark.parametrize(
    ("sent", "steps"),
    [
        (request(node="other"), []),
        (request(node="other", status=marked("Approved")), []),
        (request(username="x"), ["r/approval Denied=True"]),
        (request(username="x", status=marked("Approved")), []),
        (request(status=marked("Approved")), ["gw-a", "r/status"]),
        (request(status=marked("Denied")), []),
        (request(status=marked("Failed")), []),
        (request(status={"certificate": b"issued"}), []),
    ],
)
async def test_only_a_valid_pending_request_of_a_selected_node_is_signed_whoever_approved_it(cluster, sent, steps):
    assert await cluster.answer(sent) == steps


@pytest.mark.parametrize(("newer", "is_signed"), [({}, False), ({"node": "gw-b"}, True), ({"username": "x"}, True)])
async def test_only_the_nodes_own_newer_request_supersedes_one(cluster, newer, is_signed):
    steps = await cluster.answer(request("old"), request("new", second=1, **newer))
    assert ("old/status" in steps, "old/approval Denied=True" in steps) == (is_signed, not is_signed)


async def test_the_request_and_the_log_say_who_was_enrolled_or_why_not(cluster):
    why = "the requester must be system:serviceaccount:ns:bgplb-node, not x"
    for sent, reason, message in ((request(), "NodeProven", "node gw-a"), (request(username="x"), "Unfit", why)):
        await cluster.answer(sent)
        (condition,) = cluster.status["conditions"]
        assert condition["reason"] == reason and condition["message"].endswith(message)
    assert cluster.log.mock_calls == [
        call.info("enrolled", node="gw-a", request="r"),
        call.warning("denied", request="r", why=why),
    ]
    assert cluster.enroller._clock == "clock"


async def test_nothing_is_approved_while_etcd_lacks_the_user(cluster):
    cluster.admit.side_effect = Unavailable("etcd")
    with pytest.raises(Unavailable):
        await cluster.answer(request())
    assert cluster.steps == []


OWN, SPARE = IDENTITY.name, IDENTITY.spare
OLD, NEW = ({"ca.pem": AUTHORITY.pem.encode(), "token-id": b"1", "cluster.key": new_key()} for _ in "12")
DAMAGED = [{}, {"ca.pem": OLD["ca.pem"]}, *(OLD | {x: b"text"} for x in ("ca.pem", "cluster.key"))]
DAMAGED.append(OLD | {"token-id": b"\xff"})


class Secrets:
    """`data` has the entries of each Secret, or the error code with which it is refused."""

    def __init__(self, own, spare):
        self.data, self.written, self.apply = {OWN: own, SPARE: spare}, [], AsyncMock(side_effect=self.create)
        self.kept = KeptSecret(self, "ns", IDENTITY)

    def create(self, path, *_):
        self.data[path.rpartition("/")[2]] = {}

    async def call(self, method, path, body=None, content=None):
        name = path.removeprefix("/api/v1/namespaces/ns/secrets/")
        if isinstance(data := self.data[name], int):
            raise ApiError(data, "refused")
        if method == "GET":
            return msgspec.json.encode({"metadata": {"uid": "1"}, "data": data})
        assert (method, content) == ("PATCH", "application/merge-patch+json")
        merged = data | msgspec.json.decode(json.dumps(body["data"]), type=dict[str, bytes | None])
        self.data[name] = {key: value for key, value in merged.items() if value is not None}
        return self.written.append(name)


@pytest.mark.parametrize("damaged", DAMAGED, ids=range(len(DAMAGED)))
async def test_a_damaged_secret_is_repaired_and_never_counts_as_a_copy(damaged, monkeypatch):
    monkeypatch.setattr(enrolment_secrets, "structlog", log := Mock())
    for copies, repaired in (((damaged, OLD), OWN), ((OLD, damaged), SPARE)):
        secrets = Secrets(*copies)
        assert await secrets.kept.restore() == [OLD]
        assert log.get_logger().info.call_args.kwargs == {"secret": repaired}
        assert (secrets.data, secrets.written, secrets.apply.called) == ({OWN: OLD, SPARE: OLD}, [repaired], False)
    secrets = Secrets(damaged, damaged)
    assert (await secrets.kept.restore(), secrets.written) == ([], [])


async def test_an_intact_copy_is_never_overwritten_and_the_one_in_use_comes_first():
    secrets = Secrets(OLD, NEW)
    assert (await secrets.kept.restore(), secrets.written) == ([NEW, OLD], [])
    secrets.data = {OWN: {}, SPARE: OLD}
    assert (await secrets.kept.restore(), secrets.data) == ([NEW, OLD], {OWN: NEW, SPARE: OLD})


async def test_an_update_writes_the_copies_that_differ_and_only_whole_keys_are_remembered():
    secrets = Secrets(NEW, OLD | {"token": b"used"})
    await secrets.kept.update(NEW | {"token": None})
    assert (secrets.data, secrets.written) == ({OWN: NEW, SPARE: NEW}, [SPARE])
    await secrets.kept.update({"cluster.key": None})
    assert (await secrets.kept.restore(), secrets.data) == ([NEW], {OWN: NEW, SPARE: NEW})


async def test_the_enroller_creates_only_its_own_secret():
    secrets = Secrets(404, OLD)
    await secrets.kept.restore()
    empty = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": OWN, "labels": LABELS}, "type": "Opaque"}
    assert secrets.apply.mock_calls == [call(f"/api/v1/namespaces/ns/secrets/{OWN}", empty, MANAGER)]
    assert secrets.data[OWN] == OLD
    secrets = Secrets(OLD, 404)
    assert (await secrets.kept.restore(), secrets.written, secrets.apply.called) == ([OLD], [], False)


@pytest.mark.parametrize("copies", [(500, OLD), (OLD, 500), (OLD, 403), (403, OLD)], ids=range(4))
async def test_a_secret_that_cannot_be_read_does_not_count_as_lost(copies):
    with pytest.raises(ApiError):
        await Secrets(*copies).kept.restore()
