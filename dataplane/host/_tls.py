"""Verifies certificates alike on every version of Python."""

import ssl


def without_strict_x509(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make `context` verify as Python 3.11, gRPC and curl do, and return it.

    From Python 3.13, default contexts refuse many working private CAs, such as one without the key usage extension.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
