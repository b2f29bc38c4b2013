"""Finds the CAs against which public services are verified."""

import ssl
from pathlib import Path

DEBIAN_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_OTHER_BUNDLES = Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"), Path("/etc/ssl/ca-bundle.pem")
"""Those of the RHEL family and of SUSE. The packages' OpenSSL is Debian's, and does not look there."""


def ca_bundle(system_bundle: Path) -> str:
    """Return the file in SSL_CERT_FILE, or the system's, or certifi's where there is none, as in the image."""
    import certifi

    system = next((str(path) for path in (system_bundle, *_OTHER_BUNDLES) if path.is_file()), None)
    return ssl.get_default_verify_paths().cafile or system or certifi.where()
