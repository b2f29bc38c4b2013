"""The files that a site's servers share, as one value in etcd: a signature, then a compressed `Snapshot`.

`orchestrator.site.shared` writes the value, and the orchestrators read their manifests from it.
"""

import os
import re
import zlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

from orchestrator.config import schema
from orchestrator.config.problems import quoted

ENABLED_FILE = "sync.enabled"
"""Exists in the configuration directory while the server shares its files."""
WARNINGS_FILE = Path("/run/bgplb-sync/warnings.json")
MANIFESTS, RECORDS = "manifests", "join"
"""The shared folders, within the configuration directory."""
SIGNATURE_BYTES = 32
MAX_PACKED_BYTES, MAX_UNPACKED_BYTES = 1 << 20, 8 << 20
"""etcd accepts 1.5 MiB in a request."""
_STEM = r"[A-Za-z0-9_][-A-Za-z0-9_.]{0,200}"
PATH = re.compile(rf"{MANIFESTS}/{_STEM}\.(ya?ml|json)|{RECORDS}/{_STEM}\.(yaml|json|pem)")

ChangeId = tuple[int, str]
"""A number above that of all changes that the author knew, and a digest that tells concurrent changes apart."""

SECRET_WARNINGS_FILE = Path("/run/bgplb-server/warnings.json")
"""Where a server's root helper leaves its warnings about shared secrets."""


class SharedFile(msgspec.Struct, frozen=True):
    """A file's content, and the change that wrote it."""

    data: bytes
    change: ChangeId
    created: ChangeId | None = None
    """The change that created it, if that is an earlier one. Whoever knows that and lacks the file has deleted it."""


class Snapshot(msgspec.Struct, frozen=True):
    """The shared files by path, and the latest changes that they include, oldest first."""

    files: dict[str, SharedFile] = {}
    history: tuple[ChangeId, ...] = ()

    def folder(self, folder: str) -> dict[str, bytes]:
        """Return the contents of one folder by file name."""
        prefix = f"{folder}/"
        return {path.removeprefix(prefix): file.data for path, file in self.files.items() if path.startswith(prefix)}


def is_enabled(etc: Path) -> bool:
    """Whether the server with this configuration directory shares its files."""
    return os.access(etc / ENABLED_FILE, os.F_OK)


def pack(snapshot: Snapshot, replaces: Sequence[bytes] = ()) -> bytes:
    """Return the part of the value that follows the signature. Raises ValueError if it is too large.

    It keeps the unknown fields of the valid values that it `replaces`.
    """
    document = schema.rewritten(snapshot, *map(_decompressed, replaces), decoder=msgspec.msgpack.decode)
    packed = zlib.compress(plain := msgspec.msgpack.encode(document, order="deterministic"))
    if len(plain) > MAX_UNPACKED_BYTES or len(packed) > MAX_PACKED_BYTES:
        limits = f"{MAX_UNPACKED_BYTES >> 20} MiB, and {MAX_PACKED_BYTES >> 20} MiB when compressed"
        raise ValueError(f"the files are too large: servers can share {limits}")
    return packed


def unpack(value: bytes) -> Snapshot:
    """Decode a whole value without checking its signature. Raises ValueError."""
    try:
        snapshot = schema.decode(_decompressed(value), Snapshot, msgspec.msgpack.decode)
    except (zlib.error, msgspec.DecodeError) as error:
        raise ValueError(f"cannot be decoded: {error}") from None
    for path in snapshot.files:
        if not PATH.fullmatch(path):
            raise ValueError(f"{quoted(path)}: must be a plain file name in {MANIFESTS}/ or {RECORDS}/")
    return snapshot


def _decompressed(value: bytes) -> bytes:
    return zlib.decompressobj().decompress(value[SIGNATURE_BYTES:], MAX_UNPACKED_BYTES)
