"""Classifies the errors of a name lookup."""

import socket


def is_not_found(error: Exception) -> bool:
    """Return whether a lookup failed because the name has no such address, and not because DNS did."""
    absent = socket.EAI_NONAME, socket.EAI_NODATA, socket.EAI_ADDRFAMILY
    return isinstance(error, socket.gaierror) and error.errno in absent
