"""Reads when a login's certificates expire.

Only daemons of earlier releases import this file, also after an upgrade has replaced it (docs/decisions/0049).
So it stays at this path, and uses only names that every release has.
"""

from datetime import datetime
from pathlib import Path

from cryptography import x509

from dataplane.host import atomic_file


def first_end(path: Path) -> datetime:
    """Return the earliest expiry among a file's certificates. Raises OSError, or ValueError if it has none."""
    return min(each.not_valid_after_utc for each in x509.load_pem_x509_certificates(atomic_file.read(path)))
