"""The site's certificate revocation list (CRL), which the CA keeps in its folder.

etcd reads the list for every new client connection, and compares serial numbers only. It ignores the list's dates and
signature, but refuses every client while the file is missing or malformed. Current releases accept only DER.
"""

from collections.abc import Iterable
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from dataplane.host import atomic_file
from orchestrator.pki.authority import CA_DAYS
from orchestrator.pki.folder import Folder

FILE, PENDING_FILE = "revoked.crl", "revoked.pending"
"""The signed list, and the serial numbers that still wait for the CA key, in hexadecimal."""
LIFTED_FILE = "revoked.lifted"
"""The serial numbers that were dropped, each with that Unix time, so that an old list cannot revoke them again."""


def read_crl(pki: Path) -> str:
    """Return the CRL of the CA in `pki` as PEM, or "" if it has none. Raises OSError and ValueError."""
    try:
        text = atomic_file.read(pki / FILE)
        x509.load_pem_x509_crl(text)
    except FileNotFoundError:
        return ""
    except ValueError as error:
        raise ValueError(f"{FILE} is damaged: restore it from a backup") from error
    return text.decode()


def revoked_serials(pki: Path) -> set[int]:
    """Return the serial numbers in the CRL. Raises OSError and ValueError."""
    return set(entries(text)) if (text := read_crl(pki)) else set()


def entries(pem: str, signer: x509.Certificate | None = None) -> dict[int, datetime]:
    """Return each serial number with its time of revocation. Raises ValueError, also unless `signer` has signed it."""
    try:
        crl = x509.load_pem_x509_crl(pem.encode())
    except x509.InvalidVersion as error:
        raise ValueError(str(error)) from None
    if signer is not None:
        key = signer.public_key()
        if not (isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey) and crl.is_signature_valid(key)):
            raise ValueError("another CA has signed it")
    return {entry.serial_number: entry.revocation_date_utc for entry in crl}


def parse_pending(data: bytes) -> set[int]:
    return {int(word, 16) for word in data.split()}


def format_pending(serials: Iterable[int]) -> bytes:
    return "".join(f"{serial:x}\n" for serial in sorted(serials)).encode()


def parse_lifted(data: bytes) -> dict[int, int]:
    return {int(serial, 16): int(time_s) for serial, time_s in map(bytes.split, data.splitlines())}


def update_crl(pki: Path, now: datetime, *, add: Iterable[int] = (), drop: Iterable[int] = ()) -> str:
    """Add and drop serial numbers, creating the CRL if there is none, and return it. Raises OSError and ValueError.

    Call it with the folder locked. An unchanged list is not signed again, so host bundles stay the same.
    """
    pending = pki / PENDING_FILE
    add = {*add, *parse_pending(atomic_file.read(pending) if pending.exists() else b"")}
    if add:  # so that a failure below does not lose them
        atomic_file.write(pending, format_pending(add))
    text = read_crl(pki)
    old = x509.load_pem_x509_crl(text.encode()) if text else None
    before = {entry.serial_number: entry.revocation_date_utc for entry in old or ()}
    dropped = set(drop)
    after = {serial: since for serial, since in (dict.fromkeys(add, now) | before).items() if serial not in dropped}
    if lifted := dropped & before.keys():
        earlier = atomic_file.read(pki / LIFTED_FILE) if (pki / LIFTED_FILE).exists() else b""
        lines = "".join(f"{serial:x} {int(now.timestamp())}\n" for serial in sorted(lifted))
        atomic_file.write(pki / LIFTED_FILE, earlier + lines.encode())
    if not text or after != before:
        # Based on the time, so that a list that is changed after a restore supersedes those of the lost server.
        number = max(int(now.timestamp() * 1000), 0 if old is None else _number(old) + 1)
        text = Folder(pki).authority(now, CA_DAYS).sign_crl(after, number)
        atomic_file.write(pki / FILE, text.encode(), mode=0o644)
    pending.unlink(missing_ok=True)
    return text


def _number(crl: x509.CertificateRevocationList) -> int:
    return next((each.value.crl_number for each in crl.extensions if isinstance(each.value, x509.CRLNumber)), 0)


def as_der(pem: str) -> bytes:
    """Convert a PEM CRL. Raises ValueError."""
    return x509.load_pem_x509_crl(pem.encode()).public_bytes(Encoding.DER)


def newest(pem: str, installed: Path) -> str:
    """Return the CRL `pem`, or the DER one in `installed` if that is later, as PEM. Raises OSError."""
    try:
        other = x509.load_der_x509_crl(atomic_file.read(installed))
    except FileNotFoundError, ValueError:
        return pem
    is_later = not pem or _number(other) > _number(x509.load_pem_x509_crl(pem.encode()))
    return other.public_bytes(Encoding.PEM).decode() if is_later else pem
