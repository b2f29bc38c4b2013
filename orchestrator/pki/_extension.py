"""Extends a CA's certificate. Its key and name stay, and with them its tokens, its CRL and all that it has signed.

So each server extends its own copy, and hosts need not agree on one.
"""

from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from dataplane.host import atomic_file
from orchestrator.pki.authority import CA, CA_DAYS
from orchestrator.pki.folder import Folder, read_certificate
from orchestrator.pki.keys import _is_due

_PEM_END = "-----END CERTIFICATE-----"


def extend_ca(pki: Path, now: datetime) -> bool:
    """Extend the CA in `pki` if that is due and no other CA has signed it. Raises OSError and ValueError."""
    old = read_certificate(path := pki / f"{CA}.pem")
    if old.subject != old.issuer or not _is_due(old, now, timedelta(days=CA_DAYS)):
        return False
    authority = Folder(pki, backdate=True).authority(now, CA_DAYS)
    atomic_file.write(path, longer_ca(authority.pem, authority.renew(old)).encode(), mode=0o644)
    return True


def longer_ca(trusted: str, offered: str) -> str:
    """Return the PEM text `trusted`, with `offered` in place of its first certificate if it is an extension of that."""
    with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        old, new = (x509.load_pem_x509_certificate(each.encode()) for each in (trusted, offered))
        new.verify_directly_issued_by(old)
        gains = old.not_valid_before_utc - new.not_valid_before_utc, new.not_valid_after_utc - old.not_valid_after_utc
        is_same = (new.subject, new.public_key()) == (old.subject, old.public_key())
        if is_same and any(gains) and min(gains) >= timedelta():
            return new.public_bytes(Encoding.PEM).decode() + trusted.partition(_PEM_END)[2].lstrip()
    return trusted
