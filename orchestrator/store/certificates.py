"""A small certificate authority (CA) for etcd's members and clients."""

import fcntl
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import NameOID

from dataplane.host import atomic_file
from orchestrator.store.auth import OWN

CA = "ca"
"""File stem of the CA. `ca.pem` is copied to every host, `ca.key` to none."""
MEMBER = "bgplb-etcd-member"
"""The common name of every etcd member's certificate, and of no user's. The peer port requires it, and etcd 3.4 can
require only one name. The member's own name is the organizational unit."""
CLOCKS_DIFFER = timedelta(minutes=5)
SIGNS, SPEAKS = (
    x509.KeyUsage(
        digital_signature=not authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=authority,
        crl_sign=authority,
        encipher_only=False,
        decipher_only=False,
    )
    for authority in (True, False)
)
"""Key usage of the CA and of leaf certificates. Python 3.13 requires this extension."""


class Authority:
    """A CA. The certificates that it signs are valid for `days` days from `now`."""

    def __init__(self, name: str, now: datetime, days: float, known: tuple[bytes | None, bytes] | None = None) -> None:
        """Create a CA, or load the PEM certificate and key in `known`. Raises ValueError if they are invalid.

        Given only a key, it issues itself a new certificate, and the certificates that it signed stay valid.
        """
        self._begins, self._ends = now - CLOCKS_DIFFER, now + timedelta(days=days)
        key = load_pem_private_key(known[1], None) if known is not None else ec.generate_private_key(ec.SECP256R1())
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the CA key is not an elliptic curve key")
        self._key = key
        if known is None or known[0] is None:
            self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
            self.pem = self._sign(self._name, self._key.public_key(), (), authority=True)
            """The CA certificate."""
            return
        certificate = x509.load_pem_x509_certificate(known[0])
        if key.public_key() != certificate.public_key():
            raise ValueError("the key does not match the certificate")
        self._name, self.pem = certificate.subject, known[0].decode()

    @property
    def key(self) -> str:
        """The CA's private key, in PEM."""
        return _plain(self._key)

    def _sign(
        self, name: x509.Name, key: ec.EllipticCurvePublicKey, names: Sequence[x509.GeneralName], authority: bool
    ) -> str:
        own = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(self._begins)
            .not_valid_after(self._ends)
            .add_extension(x509.BasicConstraints(ca=authority, path_length=None), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
            .add_extension(own, critical=False)
            .add_extension(SIGNS if authority else SPEAKS, critical=True)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()

    def certify(self, common_name: str, key: ec.EllipticCurvePublicKey) -> str:
        """Return a PEM client certificate for a key that was made on another host."""
        return self._sign(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)]), key, (), False)

    def issue(
        self, common_name: str, stem: str, names: Sequence[x509.GeneralName] = (), group: str = ""
    ) -> dict[str, str]:
        """Create a private key and a signed certificate. Returns their PEM texts, keyed `STEM.key` and `STEM.pem`."""
        key = ec.generate_private_key(ec.SECP256R1())
        parts = [x509.NameAttribute(NameOID.COMMON_NAME, common_name)]
        if common_name == MEMBER:
            parts.append(x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, stem))
        if group:
            parts.append(x509.NameAttribute(NameOID.ORGANIZATION_NAME, group))
        return {f"{stem}.pem": self._sign(x509.Name(parts), key.public_key(), names, False), f"{stem}.key": _plain(key)}


def _alternative_name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(address))
    except ValueError:
        return x509.DNSName(address)


def _plain(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def end_of(cert: str) -> datetime:
    """Return a PEM certificate's expiry time. Raises ValueError if it cannot be parsed."""
    return x509.load_pem_x509_certificate(cert.encode()).not_valid_after_utc


def first_end(path: Path) -> datetime:
    """Return the earliest expiry among a file's certificates. Raises OSError, or ValueError if it has none."""
    return min(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(atomic_file.read(path)))


def is_member(cert: str) -> bool:
    """Return whether a PEM certificate has the members' common name. Raises ValueError if it cannot be parsed."""
    subject = x509.load_pem_x509_certificate(cert.encode()).subject
    return [name.value for name in subject.get_attributes_for_oid(NameOID.COMMON_NAME)] == [MEMBER]


def _names_a_member(name: str, addresses: Sequence[str]) -> bool:
    return bool(addresses) and not name.startswith(OWN)


def check_pair(cert: str, key: str, ca: str, common_name: str) -> None:
    """Raise ValueError unless `cert` matches `key`, names `common_name` and is signed by `ca`."""
    try:
        certificate, authority = (x509.load_pem_x509_certificate(text.encode()) for text in (cert, ca))
        found = load_pem_private_key(key.encode(), None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ValueError("a certificate and its key in PEM, without a password") from None  # hide key material
    if found.public_key() != certificate.public_key():
        raise ValueError("a certificate with its own key")
    field = NameOID.ORGANIZATIONAL_UNIT_NAME if is_member(cert) else NameOID.COMMON_NAME
    if common_name not in [name.value for name in certificate.subject.get_attributes_for_oid(field)]:
        raise ValueError(f"a certificate for {common_name}")
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        raise ValueError("a certificate that ca has signed") from None


class Issued(NamedTuple):
    """An issued certificate's name, IP addresses or host names, and expiry time."""

    name: str
    addresses: tuple[str, ...]
    ends: datetime


class Folder:
    """A directory with a CA and the certificates that it issued. Methods raise OSError and ValueError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Create the directory if needed and hold an exclusive lock on it.

        Two processes creating a CA at once would invalidate each other's certificates.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        held = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(held, fcntl.LOCK_EX)
            yield
        finally:
            os.close(held)

    def begin(self, now: datetime, days: float) -> None:
        """Create the CA. Raises FileExistsError if one exists, even if its key is stored elsewhere.

        If only the CA's key is present, a new CA certificate is issued for that key.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        key, signed = self.path / f"{CA}.key", {path.stem for path in self.path.glob("*.pem")}
        if CA in signed or (signed and not key.exists()):
            raise FileExistsError(f"{self.path} has an authority")
        made = Authority("bgplb-ca", now, days, (None, atomic_file.read(key)) if key.exists() else None)
        self._write({f"{CA}.pem": made.pem, f"{CA}.key": made.key})

    def authority(self, now: datetime, days: float) -> Authority:
        """Load the directory's CA for signing."""
        pair = atomic_file.read(self.path / f"{CA}.pem"), atomic_file.read(self.path / f"{CA}.key")
        return Authority(CA, now, days, pair)

    def issue(self, authority: Authority, name: str, addresses: Sequence[str] = ()) -> None:
        """Issue a certificate and key for `name`, replacing any existing ones."""
        common_name = MEMBER if _names_a_member(name, addresses) else name
        self._write(authority.issue(common_name, name, [_alternative_name(each) for each in addresses]))

    def complete(self, wanted: Mapping[str, Sequence[str]], now: datetime, days: float) -> Iterator[str]:
        """Issue the missing certificates of `wanted` (name -> addresses), yielding each name once it is written."""
        there = {each.name for each in self.issued() if self._fits(each.name)}
        missing = [name for name in wanted if name not in there]
        if not missing:
            return  # do not load the CA key, which may be stored elsewhere
        authority = self.authority(now, days)
        for name in missing:
            self.issue(authority, name, wanted[name])
            yield name

    def issued(self) -> Iterator[Issued]:
        """Yield all certificates, including the CA's, sorted by name."""
        for path in sorted(self.path.glob("*.pem")):
            try:
                found = x509.load_pem_x509_certificate(atomic_file.read(path))
            except ValueError as error:
                raise ValueError(f"{path.name} is not a PEM certificate: remove it") from error
            addresses: list[str] = []
            for extension in found.extensions:
                if isinstance(extension.value, x509.SubjectAlternativeName):
                    addresses += (str(each.value) for each in extension.value)
            yield Issued(path.stem, tuple(addresses), found.not_valid_after_utc)

    def outdated_members(self) -> list[Issued]:
        """Return the etcd members whose certificates, issued by an earlier version, lack the members' common name."""
        members = (each for each in self.issued() if _names_a_member(each.name, each.addresses))
        return [each for each in members if not is_member(atomic_file.read(self.path / f"{each.name}.pem").decode())]

    def _fits(self, name: str) -> bool:
        """Return whether NAME.key is absent or matches NAME.pem. An interrupted reissue leaves them mismatched."""
        path = self.path / f"{name}.key"
        if not path.exists():
            return True  # the key was moved to its host
        certificate = x509.load_pem_x509_certificate(atomic_file.read(path.with_name(f"{name}.pem")))
        return load_pem_private_key(atomic_file.read(path), None).public_key() == certificate.public_key()

    def _write(self, files: dict[str, str]) -> None:
        """Write PEM files to the directory, each private key before its certificate, which is useless without it."""
        for name, text in sorted(files.items()):
            atomic_file.write(self.path / name, text.encode(), mode=0o600 if name.endswith(".key") else 0o644)
