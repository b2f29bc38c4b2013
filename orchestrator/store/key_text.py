"""Sanitises raw etcd data: decodes keys to text and caps the size of values."""

LARGEST_BYTES = 1 << 19
"""Value size limit: twice our largest record with thousands of pools and all gateways."""

TOO_LARGE = b"(too large)"
"""Placeholder for an oversized value, so that a writer cannot fill the memory of every reader."""


def key_text(key: bytes) -> str:
    """Decode a key, escaping invalid UTF-8.

    An agent can create arbitrary keys under its own prefix, and those must not crash readers.
    """
    return key.decode(errors="backslashreplace")


def value_kept(value: bytes) -> bytes:
    """Return an etcd value unchanged, or the placeholder `TOO_LARGE` if it is longer than `LARGEST_BYTES`."""
    return value if len(value) <= LARGEST_BYTES else TOO_LARGE
