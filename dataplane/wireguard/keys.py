"""Generates WireGuard keys on the host and stores them in owner-only files. Private keys are never printed.

X25519 (RFC 7748) comes from the package `cryptography`, the only vetted implementation that needs no program started
with the key in its arguments or pipes.
"""

import base64
import binascii
import os
import stat
from hashlib import sha256
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from dataplane.errors import KeyFileError, NoPublicKey

KEY_BYTES = 32
_MODE = 0o600


class PrivateKey:
    """A private key that can't be printed by accident."""

    __slots__ = ("_raw",)
    _last_public = b"", ""
    """The digest of the last key, and its public key. Each read of a wireguard-go device asks for that."""

    def __init__(self, raw: bytes) -> None:
        """Wrap a raw 32-byte private key. Any other length raises a ValueError that does not reveal the bytes."""
        if len(raw) != KEY_BYTES:
            raise ValueError(f"a private key has {KEY_BYTES} bytes")
        self._raw = raw

    @classmethod
    def generate(cls) -> PrivateKey:
        return cls(X25519PrivateKey.generate().private_bytes_raw())

    @property
    def public(self) -> str:
        """The public key, in base64 as `wg` prints it."""
        digest, known = sha256(self._raw).digest(), PrivateKey._last_public
        if known[0] != digest:
            raw = X25519PrivateKey.from_private_bytes(self._raw).public_key().public_bytes_raw()
            known = PrivateKey._last_public = digest, public_key_text(raw)
        return known[1]

    def secret_hex(self) -> str:
        """Return the private key in hexadecimal, only for configuring WireGuard and deriving the sync TLS key."""
        return self._raw.hex()

    def secret_base64(self) -> str:
        """Return the private key in base64, only for writing the key file."""
        return base64.b64encode(self._raw).decode()

    def __repr__(self) -> str:
        return "PrivateKey(hidden)"


def public_key_bytes(public_key: str) -> bytes:
    """Decode a base64 WireGuard public key into its 32 bytes. Raises NoPublicKey if it is invalid."""
    try:
        raw = base64.b64decode(public_key, validate=True)
    except (binascii.Error, ValueError) as error:
        raise NoPublicKey(f"{_abbreviate(public_key)} is not a WireGuard public key: not base64") from error
    if len(raw) != KEY_BYTES:
        raise NoPublicKey(f"{_abbreviate(public_key)} is not a WireGuard public key: {len(raw)} bytes, not {KEY_BYTES}")
    return raw


def _abbreviate(text: str) -> str:
    return repr(text) if len(text) <= 2 * KEY_BYTES else f"{text[: 2 * KEY_BYTES]!r}..."


def public_key_text(raw: bytes) -> str:
    return base64.b64encode(raw).decode()


def parking_key() -> str:
    """Generate the public key of a dummy peer that holds revoked AllowedIPs. The private key is discarded."""
    return PrivateKey.generate().public


def read_private_key(path: Path) -> PrivateKey:
    """Read a WireGuard private key from a file that holds one line of base64.

    Raises KeyFileError when it is absent, not a plain file, readable or writable by group or others, not owned by the
    user we run as or root, or holds no key.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError as error:
        raise KeyFileError(f"private key file {path} can't be opened: {error.strerror}") from error
    try:
        _check_permissions(path, os.fstat(descriptor))
        content = os.read(descriptor, 4 * KEY_BYTES)
    finally:
        os.close(descriptor)
    try:
        return PrivateKey(base64.b64decode(content.strip(), validate=True))
    except ValueError:
        # Not chained: the cause's message may contain the file's content.
        problem = f"private key file {path} does not hold a key (44 characters of base64)"
        raise KeyFileError(f"{problem}: restore it, or remove it to generate a new one") from None


def ensure_private_key(path: Path) -> PrivateKey:
    """Read the key file, or atomically and durably create it with a new key if it does not exist.

    Raises KeyFileError as :func:`read_private_key` does, or if the file cannot be written.
    """
    if path.exists() or path.is_symlink():
        return read_private_key(path)
    key = PrivateKey.generate()
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _MODE)
        with os.fdopen(descriptor, "w") as file:
            file.write(key.secret_base64() + "\n")
            file.flush()
            os.fsync(file.fileno())
        try:
            os.link(temporary, path)  # unlike rename, this never overwrites a concurrently created key
        except FileExistsError:
            return read_private_key(path)
        finally:
            temporary.unlink()
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    except OSError as error:
        raise KeyFileError(f"private key file {path} can't be written: {error.strerror}") from error
    return key


def _check_permissions(path: Path, status: os.stat_result) -> None:
    if not stat.S_ISREG(status.st_mode):
        raise KeyFileError(f"private key file {path} is not a plain file")
    mode = stat.S_IMODE(status.st_mode)
    if mode & 0o077:
        raise KeyFileError(
            f"private key file {path} has mode {mode:04o}: others may read or change it; "
            f"0600 or 0400 is allowed (chmod 600 {path}, and treat the key as compromised)"
        )
    if status.st_uid not in (0, os.geteuid()):
        raise KeyFileError(f"private key file {path} belongs to user {status.st_uid}, not this user or root: chown it")
