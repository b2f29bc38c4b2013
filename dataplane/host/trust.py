"""Finds the CAs against which public services are verified."""

import ssl
from pathlib import Path

DEBIAN_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")


def ca_bundle(system_bundle: Path) -> str:
    """Return the file in SSL_CERT_FILE, or the system's, or certifi's where there is none, as in the image."""
    import certifi

    system = str(system_bundle) if system_bundle.is_file() else None
    return ssl.get_default_verify_paths().cafile or system or certifi.where()
