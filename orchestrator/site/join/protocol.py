"""The token format and the messages that a gateway or a cluster and the join endpoint exchange over HTTPS."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Literal

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key
from cryptography.x509.oid import NameOID

from fsm.records.forwarding import PortMapping
from orchestrator.config.sections import NODE_NAME
from orchestrator.pki.keys import USER, node_csr


class SiteExposures(msgspec.Struct, frozen=True):
    """The ports that every server forwards, and the private addresses that it routes, each with its pool's name."""

    mappings: list[PortMapping] = []
    pool_addresses: dict[str, str] = {}


SERVER_NAME = "join.bgplb.invalid"
"""The DNS name in the endpoint's certificate. No other certificate has it, so no member can pose as the endpoint."""
CA_PATH, JOIN_PATH = "/v1/ca", "/v1/join"
SEALED_PATH, MAX_SEALED_BYTES = "/v1/sealed", 256 * 1024
"""Where servers post their files with secrets to each other."""
MAX_BODY_BYTES = 8192
KEY_ID_DIGITS, MAX_NAME_LENGTH = 12, 40
"""With the prefix of the user name they fill the 64 characters of an X.509 common name."""
NAME_RULE = f"DNS labels of a-z, 0-9 and '-', joined by dots, {MAX_NAME_LENGTH} characters at most"
CLUSTER = "bgplb-cluster"
"""The common name in the CSR by which a Kubernetes cluster proves its key."""
SERVER = "bgplb-server"
"""The same for a server."""
ORCHESTRATORS = ("orch-1", "orch-2", "orch-3")
"""The names of a cluster's orchestrators."""


class Denied(Exception):
    """The request or the server's identity was rejected. The message is for the operator and contains no secret."""


class Unreachable(Exception):
    """The other side did not answer, or cannot process the request now."""


@dataclass(frozen=True, slots=True)
class Token:
    """A join token. `id` is public, and `pin` is the SHA-256 of the public key of the site's CA."""

    id: str
    secret: str = field(repr=False)
    pin: str

    @classmethod
    def parse(cls, text: str) -> Token:
        """Parse ID.SECRET.PIN. Raises ValueError, without quoting the text."""
        match = re.fullmatch(r"([0-9a-f]{8})\.([0-9a-f]{32})\.([0-9a-f]{64})", text.strip())
        if match is None:
            raise ValueError("not a token: it has 8, 32 and 64 hex digits, joined by dots; copy the whole line again")
        return cls(*match.groups())

    def text(self) -> str:
        """Return the token as the operator copies it."""
        return f"{self.id}.{self.secret}.{self.pin}"


class LoginRequest(msgspec.Struct, frozen=True):
    """A cluster's request for the certificate of one of its daemons. Only the key is taken from the CSR."""

    role: Literal["orchestrator", "node"]
    name: str
    csr: str
    previous: str | None = None
    """The daemon's certificate, or "" if it has none. None asks for one that is not backdated."""


class JoinRequest(msgspec.Struct, frozen=True):
    """Asks for a gateway's certificate, or a cluster's `logins`. A member needs no token: its key signs the CSR."""

    csr: str
    token_id: str = ""
    token_secret: str = ""
    dry_run: bool = False
    logins: Sequence[LoginRequest] = ()
    avoid: Sequence[str] = ()
    """Prefixes in use on a new gateway. The first gateway gets the server to choose other tunnel ranges."""
    server: dict[str, str] = {}
    """From a new server: its name and addresses, as in site.yaml."""
    compute: bool = False
    """Whether a new host wants to be a compute node. The token must agree, and a member keeps its role."""
    etcd: str = ""
    """From a new server: the version of its etcd."""
    wants_exposures: bool = False
    """From a new server, for a dry run: whether the reply lists the site's exposures."""
    previous: str | None = None
    """From a gateway: its certificate, if it has one. The new one ends no earlier."""
    time_s: int | None = None
    """The host's Unix time, at which the CA in the reply must be valid. It has no effect on the host's certificate."""


class JoinReply(msgspec.Struct, frozen=True):
    """The site's etcd hosts as in site.yaml, and the certificate unless the request was a dry run."""

    orchestrators: list[dict[str, str]]
    certificate: str = ""
    certificates: list[str] = []
    """For a cluster: one per requested login."""
    group: dict[str, Any] = {}
    """For a cluster: the manifest of its first EdgeGateway."""
    ranges: dict[str, str] = {}
    """For a gateway: the tunnel and probe ranges once it has joined, by path under `spec.tunnel`."""
    servers: list[dict[str, Any]] = []
    """The content of servers.yaml, if the site has that file."""
    join: dict[str, Any] = {}
    """For a server: the section `join` of site.yaml."""
    ca_key: str = ""
    """For a server, unless the request was a dry run."""
    compute: bool = False
    """Whether the host is a compute node."""
    exposures: SiteExposures | None = None
    """For a server's dry run that asks for them."""
    ca: str = ""
    time_s: int = 0
    """The CA's certificate, which may have been extended, and the server's Unix time."""

    def server_time(self) -> datetime:
        """Return the time by which etcd judges the certificates in this reply."""
        return datetime.fromtimestamp(self.time_s, UTC)


@dataclass(frozen=True, slots=True)
class Applicant:
    """The name and public key from a verified CSR. A cluster's name is empty. `key` is the key's SHA-256."""

    name: str
    key: str
    public_key: ec.EllipticCurvePublicKey


def is_name(name: str) -> bool:
    """Return whether a gateway can join under this name."""
    return len(name) <= MAX_NAME_LENGTH and re.fullmatch(NODE_NAME, name) is not None


def user_of(name: str, key: str) -> str:
    """Return the etcd user for a gateway name and key digest.

    etcd identifies clients by common name alone. With the digest in it, a reused name is a different user.
    """
    return f"{USER}{name}_{key[:KEY_ID_DIGITS]}"


def pin_of(ca: x509.Certificate) -> str:
    """Return the SHA-256 of a certificate's public key."""
    return _digest(ca.public_key())


def _digest(key: PublicKeyTypes) -> str:
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def user_for_key(name: str, key: bytes) -> str:
    """Return the etcd user for a gateway name and PEM private key. Raises ValueError for an invalid key."""
    return user_of(name, _digest(load_pem_private_key(key, None).public_key()))


def make_csr(name: str, key: bytes) -> str:
    """Build a gateway's certificate request from its PEM private key."""
    return node_csr(user_for_key(name, key).removeprefix(USER), key).decode()


def read_key(text: str, name: str = "") -> tuple[Applicant, list[tuple[x509.ObjectIdentifier, str | bytes]]]:
    """Verify that a CSR is signed by its key; return that key under `name`, and the CSR's subject. Raises Denied."""
    try:
        csr = x509.load_pem_x509_csr(text.encode())
        key, subject = csr.public_key(), [(part.oid, part.value) for part in csr.subject]
        signed = csr.is_signature_valid
    except ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise Denied("the certificate request is not in PEM format") from None
    if not (signed and isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name == "secp256r1"):
        raise Denied("the certificate request must be signed with its own P-256 key")
    return Applicant(name, _digest(key), key), subject


def read_csr(text: str) -> Applicant:
    """Verify that a CSR is signed by its key, and is a cluster's or asks for that key's gateway user. Raises Denied."""
    applicant, subject = read_key(text)
    if subject == [(NameOID.COMMON_NAME, CLUSTER)]:
        return applicant
    name = str(subject[0][1]).removeprefix(USER).rpartition("_")[0] if subject else ""
    if not is_name(name) or subject != [(NameOID.COMMON_NAME, user_of(name, applicant.key))]:
        raise Denied("the certificate request is neither a gateway's nor a cluster's")
    return replace(applicant, name=name)
