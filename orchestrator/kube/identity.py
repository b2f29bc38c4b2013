"""Creates, validates and signs the certificate requests that identify nodes to etcd.

A pod's token names the node it runs on, and the API server copies that name into every CSR made with the token. A node
therefore cannot request another node's certificate (docs/decisions/0042).
"""

from collections.abc import Mapping
from datetime import datetime, timedelta

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from orchestrator.intent.manifests import GROUP
from orchestrator.kube.resources import Head, Resource

REQUESTS = Resource("certificates.k8s.io/v1", "CertificateSigningRequest", "certificatesigningrequests")
SIGNER = f"{GROUP}/node-agent"
ACCOUNT = "bgplb-node"
"""The ServiceAccount of the pods that request certificates."""
NODE_CLAIM = "authentication.kubernetes.io/node-name"
USAGES = ("client auth", "digital signature")
USER = "bgplb-node-"
"""The prefix of a node agent's etcd user name."""
MAX_COMMON_NAME = 64
LIFETIME = timedelta(days=90)
CLOCKS_DIFFER = timedelta(minutes=5)


class Unfit(Exception):
    """A certificate request or key is invalid, or the request was denied."""


class Verdict(msgspec.Struct, frozen=True):
    """A CSR condition: Approved, Denied or Failed."""

    type: str = ""
    message: str = ""


class RequestSpec(msgspec.Struct, frozen=True, rename="camel"):
    """A CSR's spec: the node's request, and the requester's identity as added by the API server."""

    request: bytes = b""
    signer_name: str = ""
    username: str = ""
    usages: tuple[str, ...] = ()
    extra: Mapping[str, tuple[str, ...]] = {}


class RequestStatus(msgspec.Struct, frozen=True):
    """A CSR's status: its conditions and the issued certificate."""

    certificate: bytes = b""
    conditions: tuple[Verdict, ...] = ()


class Request(msgspec.Struct, frozen=True):
    """A CertificateSigningRequest."""

    metadata: Head = Head()
    spec: RequestSpec = RequestSpec()
    status: RequestStatus = RequestStatus()

    def is_said(self, kind: str) -> bool:
        """Whether the request has a condition of this type: `Approved`, `Denied` or `Failed`."""
        return any(each.type == kind for each in self.status.conditions)


def new_key() -> bytes:
    """Generate a P-256 private key in PEM format."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _private(key: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        found = load_pem_private_key(key, None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        found = None
    if not isinstance(found, ec.EllipticCurvePrivateKey):
        raise Unfit("etcd.key: not an EC private key in PEM format; move the file away to generate a new one")
    return found


def asked_by(node: str, key: bytes) -> bytes:
    """Build the node's CSR in PEM format. Raises Unfit if `key` is not an EC private key, or the name is too long."""
    if len(USER + node) > MAX_COMMON_NAME:
        raise Unfit(f"the node's name {node}: must have at most {MAX_COMMON_NAME - len(USER)} characters")
    return request_for(USER + node, key)


def request_for(common_name: str, key: bytes) -> bytes:
    """Build a CSR in PEM format. Raises Unfit if `key` is not an EC private key."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    csr = x509.CertificateSigningRequestBuilder().subject_name(name).sign(_private(key), hashes.SHA256())
    return csr.public_bytes(Encoding.PEM)


def is_due(certificate: bytes, key: bytes, now: datetime) -> bool:
    """Whether the certificate needs renewal: it is unreadable, does not match the key, or is past half its lifetime."""
    try:
        found = x509.load_pem_x509_certificate(certificate)
        is_ours = found.public_key() == _private(key).public_key()
    except (ValueError, Unfit):
        return True
    half = found.not_valid_before_utc + (found.not_valid_after_utc - found.not_valid_before_utc) / 2
    return not is_ours or now >= half


def judged(request: Request, namespace: str) -> tuple[str, x509.CertificateSigningRequest]:
    """Validate a node's CertificateSigningRequest; return the node name and parsed CSR. Raises Unfit if invalid."""
    spec = request.spec
    account = f"system:serviceaccount:{namespace}:{ACCOUNT}"
    if spec.username != account:
        raise Unfit(f"the requester must be {account}, not {spec.username}")
    nodes = spec.extra.get(NODE_CLAIM, ())
    if len(nodes) != 1:
        raise Unfit("the requester's token must be bound to a pod on a node")
    if set(spec.usages) != set(USAGES):
        raise Unfit(f"spec.usages: must be {', '.join(USAGES)}")
    try:
        csr = x509.load_pem_x509_csr(spec.request)
        signed, key, extensions = csr.is_signature_valid, csr.public_key(), len(csr.extensions)
    except (ValueError, UnsupportedAlgorithm, x509.DuplicateExtension, x509.InvalidVersion):
        raise Unfit("spec.request: must be a request in PEM format") from None
    if not signed:
        raise Unfit("spec.request: must be signed with its own key")
    if extensions or not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != "secp256r1":
        raise Unfit("spec.request: must have a P-256 key and no extensions")
    if [(part.oid, part.value) for part in csr.subject] != [(NameOID.COMMON_NAME, USER + nodes[0])]:
        raise Unfit(f"spec.request: the subject must be CN={USER}{nodes[0]}, since its token is from node {nodes[0]}")
    return nodes[0], csr


class Authority:
    """The CA that etcd trusts. Raises ValueError for an invalid certificate or key.

    It is separate from the cluster's CA, which would let every Kubernetes user authenticate to etcd.
    """

    def __init__(self, certificate: bytes, key: bytes) -> None:
        self._certificate = x509.load_pem_x509_certificate(certificate)
        private = load_pem_private_key(key, None)
        if not isinstance(private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ValueError("the CA key must be an EC or RSA key")
        if private.public_key() != self._certificate.public_key():
            raise ValueError("the CA key does not match the CA certificate")
        self._key = private

    def sign(self, asked: x509.CertificateSigningRequest, now: datetime) -> bytes:
        """Issue an etcd client certificate; returns it in PEM, followed by the CA certificate for verifying etcd."""
        certificate = (
            x509.CertificateBuilder()
            .subject_name(asked.subject)
            .issuer_name(self._certificate.subject)
            .public_key(asked.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - CLOCKS_DIFFER)
            .not_valid_after(now + LIFETIME)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return certificate.public_bytes(Encoding.PEM) + self._certificate.public_bytes(Encoding.PEM)
