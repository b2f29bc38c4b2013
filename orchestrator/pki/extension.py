"""Extends a CA's certificate. Its key and name stay, and with them its tokens, its CRL and all that it has signed.

So each server extends its own copy, and hosts need not agree on one. A host checks the dates of the CA and of etcd's
certificate by its own clock, so both can also be made valid at any time.
"""

from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from dataplane.host import atomic_file
from orchestrator.pki.authority import CA, CA_DAYS, LIFETIME, Authority
from orchestrator.pki.folder import Folder, read_certificate
from orchestrator.pki.keys import is_due
from orchestrator.store.certificate_dates import EARLIEST, TIMELESS_DAYS

_PEM_END = "-----END CERTIFICATE-----"


def extend_ca(pki: Path, now: datetime) -> bool:
    """Extend the CA in `pki` if that is due and no other CA has signed it. Raises OSError and ValueError."""
    old = read_certificate(path := pki / f"{CA}.pem")
    if old.subject != old.issuer or not is_due(old, now, timedelta(days=CA_DAYS)):
        return False
    authority = Folder(pki, backdate=True).authority(now, CA_DAYS)
    atomic_file.write(path, longer_ca(authority.pem, authority.renew(old)).encode(), mode=0o644)
    return True


def ca_for_clock(ca: bytes, key: bytes, time_s: int | None) -> str:
    """Return the CA's certificate for a host whose clock shows the Unix time `time_s`, extended if it needs that.

    The host gives up nothing, because it takes every extension from whoever has the key.
    """
    own = x509.load_pem_x509_certificate(ca)
    begin_s, end_s = own.not_valid_before_utc.timestamp(), (own.not_valid_after_utc - LIFETIME).timestamp()
    if time_s is None or begin_s <= time_s < end_s or own.subject != own.issuer:
        return ca.decode()
    return Authority(CA, EARLIEST, TIMELESS_DAYS, (ca, key), backdate=True).renew(own)


def current_ca(authority: Authority, now: datetime) -> str:
    """Return the CA's certificate, extended in memory if it ends soon. For a signer that cannot write its files."""
    return longer_ca(authority.pem, ca_for_clock(authority.pem.encode(), authority.key.encode(), int(now.timestamp())))


def current_login(authority: Authority, certificate: bytes, now: datetime) -> bytes:
    """Return a client certificate, renewed in memory if that is due and `authority` has issued it."""
    ca = authority.pem.encode()
    with suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        old = x509.load_pem_x509_certificate(certificate)
        old.verify_directly_issued_by(x509.load_pem_x509_certificate(ca))
        if is_due(old, now):
            return Authority(CA, now, LIFETIME.days, (ca, authority.key.encode()), backdate=True).renew(old).encode()
    return certificate


def outlasts(old: bytes, new: bytes, ca: bytes) -> bool:
    """Whether `old` is the same login from `ca` as `new`, and is valid whenever that is, and for longer."""
    try:
        before, after, authority = map(x509.load_pem_x509_certificate, (old, new, ca))
        before.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion:
        return False
    logins = [(each.subject, each.serial_number, each.public_key()) for each in (before, after)]
    begins_in_time = before.not_valid_before_utc <= after.not_valid_before_utc
    return logins[0] == logins[1] and begins_in_time and before.not_valid_after_utc > after.not_valid_after_utc


def make_timeless(pki: Path, member: str) -> bool:
    """Make the certificate of the etcd member on the CA's host valid at any time, and return whether it changed.

    Its end protects nothing: a renewal keeps the key, and etcd shows the new certificate to anybody.
    Raises OSError and ValueError.
    """
    old = read_certificate(path := pki / f"{member}.pem")
    is_ours = old.issuer == read_certificate(pki / f"{CA}.pem").subject and (pki / f"{CA}.key").exists()
    if not is_ours or (old.not_valid_after_utc - old.not_valid_before_utc).days >= TIMELESS_DAYS:
        return False
    authority = Folder(pki, backdate=True).authority(EARLIEST, TIMELESS_DAYS)
    atomic_file.write(path, authority.renew(old).encode(), mode=0o644)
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
