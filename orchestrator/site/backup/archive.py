"""The backup file: a gzipped tar archive with a header, the content of etcd, and the configuration directory.

etcd is saved as keys and users instead of as a snapshot, so any etcd version can load it under any address.
"""

import gzip
import io
import re
import tarfile
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from itertools import islice
from pathlib import PurePosixPath
from typing import Annotated, BinaryIO

import msgspec

from dataplane import nesting
from fsm.text import printable
from orchestrator.config.files import parse
from orchestrator.config.problems import ConfigError
from orchestrator.manifests.folder import SUFFIXES
from orchestrator.manifests.loader import read_intent
from orchestrator.pki.authority import CA, Authority
from orchestrator.site.description import Site
from orchestrator.site.host_bundle import MANIFESTS
from orchestrator.site.install import RECORD_FILE, InstallRecord
from orchestrator.site.join.access import KEYS, principal_for
from orchestrator.site.join.records import FILE as REGISTRY
from orchestrator.site.join.records import Records
from orchestrator.site.recovery import sealed
from orchestrator.site.server import REGISTRY_DIR, SITE_FILE
from orchestrator.store.identity.generation import Meta, read_meta
from orchestrator.store.schema.records import RecordError, UnsupportedFormat, decode, require_supported
from orchestrator.version import RELEASE

FORMAT = 1
"""The version of the archive's layout. Raise it if a reader of this one would restore a new backup incorrectly."""
HEADER, ETCD, FILES = "bgplb-backup.json", "etcd.json", "etc"
"""The archive's top-level members."""
_HOST = "host"
"""A top-level folder that is read like HOST_FOLDER, but never written."""
MAX_BYTES = 2 << 30
"""The largest archive, uncompressed. A pool with a full history takes about 65 KiB, and a site has up to 15,000."""
_SMALL_BYTES, _MAX_RATIO = 256 << 20, 200
"""A larger archive that compresses better than this is no backup, and must not fill a small server's memory."""
MAX_VALUE_BYTES = 1 << 20
"""The largest etcd value, and the size at which a restore starts another transaction. etcd allows 1.5 MiB."""
_HEAD_BYTES = 1 << 20
_MAX_NAME_BYTES, _MAX_PATH_BYTES = 250, 1024
_SUFFIXES = (*SUFFIXES, ".json")
_GZIP, _TAR, _TAR_AT = b"\x1f\x8b", b"ustar", 257

HOST_FOLDER = ".host"
"""Has the files from outside the configuration directory. It is within FILES, as the format has no other folder."""


class BadBackup(Exception):
    """A file cannot be restored. The message says why, and contains no file content."""


class Header(msgspec.Struct, frozen=True):
    """When a backup was made, and by which version of bgplb."""

    format: Annotated[int, msgspec.Meta(ge=1)]
    version: Annotated[str, msgspec.Meta(pattern=r"^[0-9]{1,9}(\.[0-9]{1,9})*[.+a-z0-9]{0,64}\Z")]
    created: Annotated[datetime, msgspec.Meta(tz=True)]
    manifests_valid: bool = True
    """Whether that version accepted the manifests. If not, they are restored for the operator to correct."""
    omitted: dict[str, str] = {}
    """The operator's files that the backup only names: a description by absolute path."""


class _Format(msgspec.Struct):
    format: int


class EtcdContent(msgspec.Struct, frozen=True, omit_defaults=True):
    """The durable keys with their values, and each user's role."""

    keys: dict[str, bytes]
    users: dict[str, str]
    revisions: dict[str, int] = {}
    """The site revisions of transitions. Earlier backups lack them."""

    def meta(self) -> Meta | None:
        """Return the store's identity, or None if no leader had initialised it. Raises RecordError."""
        return read_meta(self.keys[KEYS.meta], KEYS.meta) if KEYS.meta in self.keys else None

    def epoch(self) -> int:
        """Return the last allocated epoch. Raises RecordError."""
        return decode(self.keys.get(KEYS.epoch_counter, b"0"), int, KEYS.epoch_counter)


@dataclass(frozen=True, slots=True, repr=False)
class Entry:
    """A file, or a directory if `data` is None. Owners are names, because IDs differ between hosts."""

    data: bytes | None
    mode: int
    user: str = "root"
    group: str = "root"


@dataclass(frozen=True, slots=True, repr=False)
class Backup:
    """A server's state. `files` is keyed by path within the configuration directory."""

    header: Header
    etcd: EtcdContent
    files: Mapping[str, Entry]
    host_files: Mapping[str, Entry] = field(default_factory=dict)
    """The operator's files outside that directory, by absolute path."""

    def read(self, path: str) -> bytes:
        """Return a file's content. Raises BadBackup if it is missing."""
        if (entry := self.files.get(path)) is None or entry.data is None:
            raise BadBackup(f"incomplete: it lacks {FILES}/{path}")
        return entry.data

    def site(self) -> Site:
        """Return the site file's content. Raises BadBackup and ConfigError."""
        return parse(self.read(SITE_FILE), Site, f"{FILES}/{SITE_FILE}")


def manifest_problem(files: Mapping[str, Entry]) -> str:
    """Return the first error in the manifests among a backup's `files`, or ""."""
    paths = ((PurePosixPath(name), entry.data) for name, entry in files.items())
    manifests = {
        path.name: data
        for path, data in paths
        if data is not None and str(path.parent) == MANIFESTS and path.suffix in _SUFFIXES and path.name[0] != "."
    }
    return next(map(str, read_intent(manifests, f"{FILES}/{MANIFESTS}").problems), "")


def pack(backup: Backup) -> bytes:
    attached = {HOST_FOLDER + path: entry for path, entry in backup.host_files.items()}
    folders = {str(folder): Entry(None, 0o700) for path in attached for folder in PurePosixPath(path).parents[:-1]}
    members = {
        HEADER: Entry(msgspec.json.encode(backup.header), 0o600),
        ETCD: Entry(msgspec.json.encode(backup.etcd), 0o600),
        **{f"{FILES}/{path}": entry for path, entry in sorted({**backup.files, **folders, **attached}.items())},
    }
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz", compresslevel=6) as archive:
        for name, entry in members.items():
            member = tarfile.TarInfo(name)
            member.type, member.size = (tarfile.DIRTYPE, 0) if entry.data is None else (member.type, len(entry.data))
            member.mode, member.uname, member.gname = entry.mode, entry.user, entry.group
            member.mtime = int(backup.header.created.timestamp())
            archive.addfile(member, io.BytesIO(entry.data or b""))
    return buffer.getvalue()


def unpack(data: bytes) -> Backup:
    """Parse a backup file, and check all that can be checked without a host. Raises BadBackup."""
    try:
        with _open_tar(data) as stream, tarfile.open(fileobj=stream, mode="r:") as archive:
            header = _header(archive)
            members = _members(archive)
            _check_end(stream, archive.offset)
    except tarfile.TarError, ValueError, RecursionError:
        raise BadBackup("not a bgplb backup: it is no valid tar archive") from None
    etcd = _decode(ETCD, members[ETCD].data if ETCD in members else None, EtcdContent)
    files = {name.removeprefix(f"{FILES}/"): member for name, member in members.items() if name.startswith(f"{FILES}/")}
    host_files = {name.removeprefix(_HOST): member for name, member in members.items() if name.startswith(f"{_HOST}/")}
    for name in [each for each in files if PurePosixPath(each).is_relative_to(HOST_FOLDER)]:
        if (entry := files.pop(name)).data is not None:
            host_files[name.removeprefix(HOST_FOLDER)] = entry
    backup = Backup(header, etcd, files, host_files)
    _check_etcd(etcd)
    _check_files(backup)
    return backup


def read_file(stream: BinaryIO) -> bytes:
    """Read a backup file to its end. Raises BadBackup, before much is read if it begins as another kind of file."""
    head = stream.read(_HEAD_BYTES)
    if len(head) == _HEAD_BYTES and not head.startswith(sealed.MAGIC):
        _check_head(head)
    try:
        return b"".join([head, *_chunks(stream, MAX_BYTES, len(head))])
    except MemoryError:
        raise BadBackup("it does not fit into this host's memory") from None


def _check_head(head: bytes) -> None:
    """Require that the first bytes of a large file are those of a tar archive, with a member that a backup may have."""
    _check_signature(head)
    try:
        with tarfile.open(fileobj=io.BytesIO(head), mode="r|*") as archive:
            names = [PurePosixPath(member.name) for member in islice(archive, 1)]
    except tarfile.TarError, ValueError, RecursionError:
        raise BadBackup("not a bgplb backup: it is no valid tar archive") from None
    if any(name.parts and name.parts[0] not in (HEADER, ETCD, FILES, _HOST) for name in names):
        raise BadBackup(f"not a bgplb backup: it begins with {printable(str(names[0]), 80)}")


def _check_signature(data: bytes) -> None:
    if data.startswith(_GZIP) or data.startswith(_TAR, _TAR_AT):
        return
    if (start := data.find(_GZIP + b"\x08", 0, 1 << 16)) > 0:
        fix = f"remove them with 'tail -c +{start + 1}'"
        raise BadBackup(f"{start} bytes precede its data, such as a login shell's greeting; {fix}")
    raise BadBackup("not a bgplb backup: it is " + ("no gzip file" if data else "empty"))


def _chunks(stream: BinaryIO | gzip.GzipFile, limit: int, size: int = 0) -> Iterator[bytes]:
    while chunk := stream.read(1 << 20):
        if (size := size + len(chunk)) > limit:
            raise BadBackup(f"too large: at most {limit >> 20} MiB are allowed, uncompressed")
        yield chunk


def _open_tar(data: bytes) -> BinaryIO | gzip.GzipFile:
    """Return the uncompressed archive. It is first read to the end, where gzip has its checksum and length."""
    _check_signature(data)
    if not data.startswith(_GZIP):  # as some browsers save it
        return io.BytesIO(data)
    stream = gzip.GzipFile(fileobj=io.BytesIO(data))
    try:
        deque(_chunks(stream, min(MAX_BYTES, max(_SMALL_BYTES, _MAX_RATIO * len(data)))), maxlen=0)
    except EOFError:
        raise BadBackup("truncated: its end is missing") from None
    except OSError, zlib.error:
        if (bare := data.rstrip(b"\r\n")) != data:
            return _open_tar(bare)
        raise BadBackup("damaged: its compressed data or checksum is wrong") from None
    stream.seek(0)
    return stream


def _check_end(stream: BinaryIO | gzip.GzipFile, offset: int) -> None:
    """Require that only tar's padding follows the last member, which ends at `offset`."""
    stream.seek(offset)
    if any(chunk.strip(b"\0") for chunk in _chunks(stream, MAX_BYTES)):
        raise BadBackup("more follows its first archive, as after 'backup - >> FILE'; a file must hold one backup")
    if stream.tell() < offset + tarfile.BLOCKSIZE:
        raise BadBackup("truncated: its end is missing")


def _header(archive: tarfile.TarFile) -> Header:
    """Read the header before all else, because a newer format may have any other members."""
    member = next((each for each in archive if PurePosixPath(each.name) == PurePosixPath(HEADER)), None)
    if member is None:
        raise BadBackup(f"not a bgplb backup: it lacks {HEADER}")
    data = _entry(archive, member).data
    if (file_format := _decode(HEADER, data, _Format).format) > FORMAT:
        raise BadBackup(f"it has format {file_format}, and this version reads formats up to {FORMAT}; update bgplb")
    header = _decode(HEADER, data, Header)
    if _release(header.version) > _release(RELEASE):
        raise BadBackup(f"bgplb {header.version} made it, and this is {RELEASE}; update bgplb")
    return header


def _release(version: str) -> list[int]:
    return [int(part) for part in re.split(r"[^0-9.]", version)[0].split(".") if part]


def _members(archive: tarfile.TarFile) -> dict[str, Entry]:
    """Return the members by normalised name. Each must stay within the archive, below one of its directories."""
    members: dict[str, Entry] = {}
    for member in archive:
        path, error_prefix = PurePosixPath(member.name), f"damaged: member {printable(member.name, 80)}:"
        if (str(path) in (".", FILES) or path.is_relative_to(_HOST)) and member.isdir():
            continue
        lengths = [len(part.encode(errors="surrogateescape")) for part in path.parts]
        top = path.parts[0] if len(path.parts) > 1 else ""
        inside = top in (FILES, _HOST) and ".." not in path.parts and "\0" not in member.name
        if str(path) not in (HEADER, ETCD) and not inside:
            raise BadBackup(f"{error_prefix} must be {HEADER}, {ETCD} or a path below {FILES}/")
        if max(lengths) > _MAX_NAME_BYTES or sum(lengths) > _MAX_PATH_BYTES:
            raise BadBackup(f"{error_prefix} its name is too long")
        if str(path) in members:
            raise BadBackup(f"{error_prefix} occurs twice")
        if top == FILES and len(path.parts) > 2 and members.get(str(path.parent), Entry(b"", 0)).data is not None:
            raise BadBackup(f"{error_prefix} must follow its directory")
        members[str(path)] = _entry(archive, member)
    return members


def _entry(archive: tarfile.TarFile, member: tarfile.TarInfo) -> Entry:
    if not (member.isdir() or member.isreg()) or member.issparse():
        raise BadBackup(f"damaged: member {printable(member.name, 80)}: must be a plain file or a directory")
    stream = archive.extractfile(member)
    return Entry(stream.read() if stream else None, member.mode & 0o777, member.uname, member.gname)


def _decode[T](name: str, data: bytes | None, type_: type[T]) -> T:
    if data is None:
        raise BadBackup(f"incomplete: it lacks {name}")
    try:
        return nesting.decode(data, type_)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise BadBackup(f"damaged: {name}: {printable(str(error))}") from None


def _check_etcd(etcd: EtcdContent) -> None:
    written_by_leader = KEYS.specs_prefix, KEYS.machines_prefix, KEYS.desired_all_prefix
    try:
        etcd.meta()
        etcd.epoch()
        for key, value in etcd.keys.items():
            if not key.startswith(KEYS.prefix) or len(key) + len(value) > MAX_VALUE_BYTES:
                raise ValueError(f"key {key}: must be below {KEYS.prefix}, with at most {MAX_VALUE_BYTES} bytes")
            if key.startswith(written_by_leader):
                require_supported(value, key)
        for user, role in etcd.users.items():
            principal_for(user, role)
    except UnsupportedFormat as error:
        raise BadBackup(f"a newer version made it: {printable(str(error))}") from None
    except (RecordError, ValueError) as error:
        raise BadBackup(f"damaged: {ETCD}: {printable(str(error))}") from None


def _check_files(backup: Backup) -> None:
    try:
        site = backup.site()
    except ConfigError as error:
        raise BadBackup(f"its site file is not valid: {error.problems[0]}") from None
    if site.join is None or len(site.orchestrators) > 1:
        raise BadBackup("not the backup of a single server that 'bgplb init' has set up")
    if backup.header.manifests_valid and not site.kubernetes and (problem := manifest_problem(backup.files)):
        fix = f"install bgplb {backup.header.version}, which made it, or correct that file in the archive"
        raise BadBackup(f"this version rejects a manifest: {problem}; {fix}")
    stem = PurePosixPath(SITE_FILE).with_name("pki") / CA
    try:
        Authority(CA, backup.header.created, 0, (backup.read(f"{stem}.pem"), backup.read(f"{stem}.key")))
    except ValueError, TypeError, OverflowError:
        raise BadBackup(f"damaged: {FILES}/{stem}.pem and {CA}.key must be a certificate and its key") from None
    _decode(f"{FILES}/{RECORD_FILE}", backup.read(RECORD_FILE), InstallRecord)
    if (registry := f"{REGISTRY_DIR}/{REGISTRY}") in backup.files:
        _decode(f"{FILES}/{registry}", backup.read(registry), Records)
