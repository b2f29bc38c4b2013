"""Reads the validity period of a daemon's certificate files, for warnings, registrations and metrics."""

from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from dataplane.host import atomic_file
from orchestrator.config.sections import Etcd


def validity(path: Path, etcd: Etcd, now: datetime) -> tuple[datetime, datetime]:
    """Return the start and end of the certificate in `path`. Raises OSError and ValueError.

    A bundle of CAs may keep an old one beside its successor, so the one that has begun and lasts longest counts.
    """
    spans = _spans(atomic_file.read(path))
    if path == etcd.ca:
        return max(spans, key=lambda span: (span[0] <= now, span[1]))
    return max(begin for begin, _ in spans), min(end for _, end in spans)


@lru_cache(maxsize=16)
def _spans(pem: bytes) -> tuple[tuple[datetime, datetime], ...]:
    from cryptography.x509 import load_pem_x509_certificates  # only when TLS is used

    return tuple((x.not_valid_before_utc, x.not_valid_after_utc) for x in load_pem_x509_certificates(pem))


def expiry_s(path: Path, etcd: Etcd) -> float:
    """Return the Unix time after which `path` is of no more use. Raises OSError and ValueError."""
    return validity(path, etcd, datetime.max.replace(tzinfo=UTC))[1].timestamp()
