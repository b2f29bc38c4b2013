"""Decides when a certificate file is about to expire, and how it is renewed. The daemons and `doctor` both use it."""

import os
from datetime import datetime, timedelta
from pathlib import Path

from fsm.records.host import HostWarning
from orchestrator.config.sections import Etcd
from orchestrator.daemon.container import in_container

EXPIRY_WARNING, EXPIRY_URGENT = timedelta(days=30), timedelta(days=14)
"""For short-lived certificates these shrink to a third and a sixth of the lifetime."""


def validity(path: Path, etcd: Etcd, now: datetime) -> tuple[datetime, datetime]:
    """Return the start and end of the certificate in `path`. Raises OSError and ValueError.

    A bundle of CAs may keep an old one beside its successor, so the one that has begun and lasts longest counts.
    """
    from cryptography.x509 import load_pem_x509_certificates  # only when TLS is used

    spans = [(x.not_valid_before_utc, x.not_valid_after_utc) for x in load_pem_x509_certificates(path.read_bytes())]
    if path == etcd.ca:
        return max(spans, key=lambda span: (span[0] <= now, span[1]))
    return max(begin for begin, _ in spans), min(end for _, end in spans)


def expiry_warning(path: Path, etcd: Etcd, now: datetime) -> HostWarning | None:
    """Return the warning for a certificate that has expired or soon will. Raises OSError and ValueError."""
    begin, end = validity(path, etcd, now)
    if end - now > min(EXPIRY_WARNING, (end - begin) / 3):
        return None
    if path == etcd.ca:
        fix = "a CA is not renewed: issue all certificates from a new one, or set the site up again"
    elif in_container():
        fix = "the container's log shows why it was not renewed"
    elif renewal_units(etcd):
        fix = "run 'bgplb renew' there; 'journalctl -u bgplb-renew' shows why the timer did not"
    else:
        fix = "issue a new one, as with 'bgplb pki renew', and copy it over the old one"
    detail = f"the certificate {path} {'expires' if now < end else 'expired'} on {end:%Y-%m-%d}"
    return HostWarning("certificate", detail, fix, end - now <= min(EXPIRY_URGENT, (end - begin) / 6))


def renewal_units(etcd: Etcd) -> tuple[str, ...]:
    """Return the systemd units that renew certificates on this host, judging by the files beside its own."""
    if etcd.cert is None:
        return ()
    if os.access(etcd.cert.with_name("join"), os.F_OK):
        return "bgplb-renew.timer", "bgplb-join.socket"
    return ("bgplb-renew.timer",) if os.access(etcd.cert.with_name("membership.yaml"), os.F_OK) else ()
