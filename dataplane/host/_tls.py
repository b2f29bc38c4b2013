"""Verifies certificates as other programs do."""

import ssl


def without_strict_x509(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make `context` verify as gRPC and curl do, and return it.

    Python's default contexts refuse many working private CAs, such as one without the key usage extension.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
