"""Renews the certificates of a server. Keys are kept, so a crash never leaves a mismatched pair."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from dataplane.host import atomic_file
from orchestrator.site.host_bundle import File
from orchestrator.store.certificates import CLOCKS_DIFFER


def _load(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(atomic_file.read(path))


def renew_folder(pki: Path, now: datetime, days: int, *, force: bool = False) -> Iterator[str]:
    """Renew each certificate that is past half its lifetime, but no CA's, and yield its file name.

    Raises OSError and ValueError.
    """
    found = {path: _load(path) for path in sorted(pki.glob("*.pem"))}
    authorities = {each.subject: path for path, each in found.items() if each.subject == each.issuer}
    for path, old in found.items():
        begin, end = old.not_valid_before_utc, old.not_valid_after_utc
        due = force or not begin <= now < begin + (end - begin) / 2
        if not due or old.subject in authorities or old.issuer not in authorities:
            continue
        key = load_pem_private_key(atomic_file.read(authorities[old.issuer].with_suffix(".key")), None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("the CA key is not an elliptic curve key")
        new = x509.CertificateBuilder().subject_name(old.subject).issuer_name(old.issuer).public_key(old.public_key())
        new = new.not_valid_before(now - CLOCKS_DIFFER).not_valid_after(now + timedelta(days=days))
        for extension in old.extensions:
            new = new.add_extension(extension.value, extension.critical)
        signed = new.serial_number(x509.random_serial_number()).sign(key, hashes.SHA256())
        atomic_file.write(path, signed.public_bytes(Encoding.PEM), mode=0o644)
        yield path.name


def outdated_copies(pki: Path, etc: Path) -> dict[str, File]:
    """Return the certificates of `pki` whose installed copy in `etc` differs but is for the same key."""
    pairs = ((path, _load(path), _load(etc / path.name)) for path in pki.glob("*.pem") if (etc / path.name).exists())
    return {
        path.name: File(atomic_file.read(path).decode())
        for path, new, old in pairs
        if new != old and new.public_key() == old.public_key()
    }
