"""Sets up TLS contexts where the ssl module falls short, and finds the CAs that verify public services."""

import ctypes
import os
import ssl
from pathlib import Path

_MFD_CLOEXEC = 1


def without_strict_x509(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make `context` verify as gRPC and curl do, and return it.

    Python's default contexts refuse many working private CAs, such as one without the key usage extension.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def load_identity(context: ssl.SSLContext, pem: bytes) -> None:
    """Give `context` the key and the certificate in `pem`, without writing them to a disk. Raises OSError."""
    # The module loads keys only from a path. Python lacks os.memfd_create if it was built for an old glibc, as ours is.
    if (descriptor := ctypes.CDLL(None, use_errno=True).memfd_create(b"identity", _MFD_CLOEXEC)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with os.fdopen(descriptor, "wb") as file:
        file.write(pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")


DEBIAN_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")
_OTHER_BUNDLES = Path("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"), Path("/etc/ssl/ca-bundle.pem")
"""Those of the RHEL family and of SUSE. The packages' OpenSSL is Debian's, and does not look there."""


def ca_bundle(system_bundle: Path) -> str:
    """Return the file in SSL_CERT_FILE, or the system's, or certifi's where there is none, as in the image."""
    import certifi

    system = next((str(path) for path in (system_bundle, *_OTHER_BUNDLES) if path.is_file()), None)
    return ssl.get_default_verify_paths().cafile or system or certifi.where()
