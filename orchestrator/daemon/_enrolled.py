"""Recognises a login that the server's join endpoint has issued. Its holder renews it, and gets the CA with it."""

from functools import lru_cache
from pathlib import Path

from dataplane.host import atomic_file
from orchestrator.store.auth import NAME_PREFIX

POD_FIX = "see the logs of the enroller and of that node's enrolment pod, and check the node's clock"


def is_from_server(cert: Path | None) -> bool:
    try:
        return cert is not None and _has_key_id(atomic_file.read(cert))
    except (OSError, ValueError):  # connecting reports it
        return False


@lru_cache(maxsize=4)
def _has_key_id(pem: bytes) -> bool:
    """Only the endpoint's etcd users have a suffix. No host's name may contain its underscore."""
    from cryptography.x509 import load_pem_x509_certificate  # only when TLS is used

    names = (str(each.value) for each in load_pem_x509_certificate(pem).subject)
    return any(name.startswith(NAME_PREFIX) and "_" in name for name in names)
