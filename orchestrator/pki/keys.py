"""What a certificate's holder does: create a key, request a certificate, check it, and decide when to renew it."""

from datetime import datetime, timedelta

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import AttributeOID, NameOID

from orchestrator.store.certificate_dates import REQUESTED_LIFETIME, due_time

MEMBER = "bgplb-etcd-member"
"""The common name of every etcd member's certificate, and of no user's. The peer port requires it, and etcd 3.4 can
require only one name. The member's own name is the organizational unit."""
USER = "bgplb-node-"
"""The prefix of a node agent's etcd user name."""
MAX_COMMON_NAME = 64


class InvalidRequest(Exception):
    """A certificate request or key is invalid, or the request was denied."""


def new_key() -> bytes:
    """Generate a P-256 private key in PEM format."""
    return key_pem(ec.generate_private_key(ec.SECP256R1()))


def key_pem(key: PrivateKeyTypes) -> bytes:
    """Encode a private key as unencrypted PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def load_key(key: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        parsed = load_pem_private_key(key, None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        parsed = None
    if not isinstance(parsed, ec.EllipticCurvePrivateKey):
        raise InvalidRequest("etcd.key: not an EC private key in PEM format; move the file away to generate a new one")
    return parsed


def subject_of(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def build_csr(common_name: str, key: bytes, *, backdate: bool = False) -> bytes:
    """Build a CSR in PEM format. Raises InvalidRequest if `key` is not an EC private key."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(subject_of(common_name))
    if backdate:
        builder = builder.add_attribute(*BACKDATE)
    return builder.sign(load_key(key), hashes.SHA256()).public_bytes(Encoding.PEM)


def node_csr(node: str, key: bytes, *, backdate: bool = False) -> bytes:
    """Build the node's CSR in PEM format. Raises InvalidRequest if `key` is not an EC key, or the name is too long."""
    if len(USER + node) > MAX_COMMON_NAME:
        raise InvalidRequest(f"the node's name {node}: must have at most {MAX_COMMON_NAME - len(USER)} characters")
    return build_csr(USER + node, key, backdate=backdate)


def needs_renewal(certificate: bytes, key: bytes, now: datetime) -> bool:
    """Whether the certificate is unreadable, does not match the key, is not valid yet, or is due."""
    try:
        parsed = x509.load_pem_x509_certificate(certificate)
        return parsed.public_key() != load_key(key).public_key() or is_due(parsed, now)
    except ValueError, InvalidRequest:
        return True


def expiry_of(cert: str) -> datetime:
    """Return a PEM certificate's expiry time. Raises ValueError if it cannot be parsed."""
    return x509.load_pem_x509_certificate(cert.encode()).not_valid_after_utc


def is_member(cert: str) -> bool:
    """Return whether a PEM certificate has the members' common name. Raises ValueError if it cannot be parsed."""
    subject = x509.load_pem_x509_certificate(cert.encode()).subject
    return [name.value for name in subject.get_attributes_for_oid(NameOID.COMMON_NAME)] == [MEMBER]


def check_pair(cert: str, key: str, ca: str, common_name: str) -> None:
    """Raise ValueError unless `cert` matches `key`, names `common_name` and is signed by `ca`."""
    try:
        certificate, authority = (x509.load_pem_x509_certificate(text.encode()) for text in (cert, ca))
        private_key = load_pem_private_key(key.encode(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ValueError("a certificate and its key in PEM, without a password") from None  # hide key material
    if private_key.public_key() != certificate.public_key():
        raise ValueError("a certificate with its own key")
    field = NameOID.ORGANIZATIONAL_UNIT_NAME if is_member(cert) else NameOID.COMMON_NAME
    if common_name not in [name.value for name in certificate.subject.get_attributes_for_oid(field)]:
        raise ValueError(f"a certificate for {common_name}")
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        raise ValueError("a certificate that ca has signed") from None


BACKDATE = AttributeOID.UNSTRUCTURED_NAME, b"backdate"
"""How a Kubernetes node asks for a certificate that starts in 1970. It is an attribute of the CSR, since enrollers
deny extensions."""


def asks_for_backdating(csr: x509.CertificateSigningRequest) -> bool:
    try:
        return any((each.oid, each.value) == BACKDATE for each in csr.attributes)
    except ValueError:
        return False


def is_due(certificate: x509.Certificate, now: datetime, lifetime: timedelta = REQUESTED_LIFETIME) -> bool:
    begin = certificate.not_valid_before_utc
    return not begin <= now < due_time(begin, certificate.not_valid_after_utc, lifetime)
