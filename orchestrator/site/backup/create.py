"""Collects a running server's state for a backup, and checks that it could be restored."""

import asyncio
import errno
import grp
import os
import pwd
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from datetime import datetime
from pathlib import Path

from dataplane.host.atomic_file import NO_LINK
from fsm.keys import DesiredKey, HistoryKey
from fsm.text import printable
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.process.backup_state import NOTICE_TYPE
from orchestrator.site.backup import archive
from orchestrator.site.backup import host_files as backup_host_files
from orchestrator.site.backup.archive import FORMAT, MAX_BYTES, Backup, Entry, EtcdContent, Header, manifest_problem
from orchestrator.site.backup.inventory import LOCAL_FILES, Handling, handling_of
from orchestrator.site.backup.restore import require_finished
from orchestrator.site.environment import SetupEnv
from orchestrator.site.errors import expected_errors
from orchestrator.site.etcd.users import root_access
from orchestrator.site.join.access import KEYS, EtcdAccess
from orchestrator.site.join.records import Records
from orchestrator.site.join.registry import Registry
from orchestrator.site.server import REGISTRY_DIR, Server
from orchestrator.site.setup.host import require_server, setup_lock, utc_now
from orchestrator.store import auth
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.identity.generation import entry_revision, read_meta
from orchestrator.store.port import KeyValue, Refused
from orchestrator.version import build_version

MAX_DEPTH = 16
READ_TIMEOUT_S = 60.0
"""For one page. etcd counts all keys of the range for it, and a site at the pool limit has millions."""
_NODES_PREFIX = KEYS.prefix_of(DesiredKey, "node")

Warn = Callable[[str], None]


@contextmanager
def backup_of(env: SetupEnv, destination: str) -> Iterator[tuple[str, bytes]]:
    """Yield the server's name and its packed backup. Other setup commands wait until the block has saved it."""
    with expected_errors():
        require_supported(require_server(env))
        with setup_lock(env):
            require_finished(env.etc)
            server, access = require_server(env), root_access(env)
            with Registry(env.etc / REGISTRY_DIR).locked() as records:
                backup = asyncio.run(
                    collect(env.etc, server, records, access, utc_now(env), lambda x: env.progress(f"warning: {x}"))
                )
            yield server.name, checked_archive(backup, destination)


def is_supported(server: Server) -> bool:
    return len(server.site.orchestrators) == 1


def require_supported(server: Server) -> None:
    if not is_supported(server):
        text = "this site has several etcd members; back it up as in docs/guides/etcd-snapshots.md#backup-and-restore"
        raise BgplbError(ExitCode.REFUSED, text)


def checked_archive(backup: Backup, destination: str) -> bytes:
    """Return the packed backup. Raises BgplbError if it could not be restored."""
    try:
        archive.unpack(data := archive.pack(backup))
    except archive.BadBackup as error:
        text = f"{destination} was not written, because the backup could not be restored: {error}"
        raise BgplbError(ExitCode.CHECK_FAILED, text) from error
    return data


async def collect(etc: Path, server: Server, records: Records, access: EtcdAccess, now: datetime, warn: Warn) -> Backup:
    """Read the server's files and etcd. Raises OSError and StoreError.

    The caller must keep other setup commands out, and hold the lock of the `records`, so that no gateway joins or is
    removed meanwhile. etcd is read at one revision. Manifests are replaced atomically, and are read last: the leader
    applies a manifest that is newer than etcd.
    """
    roles = await access.roles_by_user()  # first, because it fails quickly if etcd is down
    store = EtcdStore(
        access.endpoints, access.clock, access.tls, attempt_timeout_s=READ_TIMEOUT_S, call_timeout_s=READ_TIMEOUT_S
    )
    async with aclosing(store):
        items = (await store.list(KEYS.prefix)).items
    etcd = EtcdContent(durable_keys(items), roles, transition_revisions(items))
    files = _read_files(etc, warn)
    if KEYS.meta not in etcd.keys and not (server.kubernetes and records.cluster is None):
        raise Refused("etcd is empty, so there is nothing to back up; 'bgplb status' says why")
    if problem := "" if server.kubernetes else manifest_problem(files):
        warn(f"a restore will stop until you correct this manifest: {problem}")
    host_files, named = backup_host_files.collect(etc)
    backup = Backup(
        Header(FORMAT, build_version(), now.replace(microsecond=0), not problem, named), etcd, files, host_files
    )
    for path, text in backup_host_files.omitted(backup, etc).items():
        link = "" if handling_of(path) in (Handling.INSTALLED, Handling.NAMED) else f", or name a link to it in {etc}"
        warn(f"{printable(path)} ({printable(text)}) is not in the backup; copy it too{link}")
    return backup


def durable_keys(items: Iterable[KeyValue]) -> dict[str, bytes]:
    """Return the keys that outlive the daemons. Agents write their registrations and reports again."""
    transient = KEYS.agents_prefix, KEYS.heartbeats_prefix, KEYS.observed_all_prefix, KEYS.shared_files
    durable = (kv for kv in items if not (kv.lease or kv.key.startswith(transient) or is_notice(kv.key)))
    return {kv.key: kv.value for kv in durable if kv.key.isprintable()}


def is_notice(key: str) -> bool:
    """Whether the key announces an automatic backup to a gateway."""
    return key.startswith(_NODES_PREFIX) and key.split("/")[-2] == NOTICE_TYPE


def gateways_by_user(keys: Iterable[str], roles: Mapping[str, str]) -> dict[str, str]:
    """Return the gateway of each etcd user that belongs to one. A compute node has no tunnels among the `keys`."""
    desired = (key.removeprefix(_NODES_PREFIX).split("/") for key in keys if key.startswith(_NODES_PREFIX))
    names = {auth.agent(KEYS, "node", name).role: name for name, *rest in desired if name and rest[:1] == ["group"]}
    return {user: names[role] for user, role in roles.items() if role in names}


def transition_revisions(items: Sequence[KeyValue]) -> dict[str, int]:
    """Return the site revision of each pool transition, by key. Raises RecordError."""
    meta = next((read_meta(kv.value, kv.key) for kv in items if kv.key == KEYS.meta), None)
    prefix = KEYS.prefix_of(HistoryKey, "pool")
    return {kv.key: entry_revision(meta, kv) for kv in items if kv.key.startswith(prefix) and kv.key.isprintable()}


def _read_files(etc: Path, warn: Warn) -> dict[str, Entry]:
    files, size = {}, 0
    root = os.open(etc, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for path, entry in _walk(root, etc, (), warn):
            files[path], size = entry, size + len(entry.data or b"")
            if size > MAX_BYTES:
                raise OSError(errno.EFBIG, f"a backup holds at most {MAX_BYTES >> 20} MiB", str(etc / path))
    finally:
        os.close(root)
    return files


def _walk(folder: int, etc: Path, parents: tuple[str, ...], warn: Warn) -> Iterator[tuple[str, Entry]]:
    """Yield all below the open directory `folder`, each directory before its content."""
    if len(parents) > MAX_DEPTH:
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(etc.joinpath(*parents)))
    for name in sorted(os.listdir(folder)):
        path = "/".join((*parents, name))
        if path in LOCAL_FILES or (name.startswith(".") and name.endswith(".new")):  # an atomic write in progress
            continue
        if (descriptor := _open(folder, name)) is None:
            warn(f"{printable(str(etc / path))} is skipped: it is no file or directory, or root's link to one")
            continue
        try:
            status = os.fstat(descriptor)
            access = stat.S_IMODE(status.st_mode) & 0o777, *_owner(status)
            if stat.S_ISDIR(status.st_mode):
                yield path, Entry(None, *access)
                yield from _walk(descriptor, etc, (*parents, name), warn)
            else:
                with open(descriptor, "rb", closefd=False) as file:
                    yield path, Entry(file.read(min(status.st_size, MAX_BYTES) + 1), *access)
        finally:
            os.close(descriptor)


def _open(folder: int, name: str) -> int | None:
    """Open a file or directory, or return None.

    A link is saved as its target, which a new host lacks. Only root's links are followed, because the join endpoint's
    user can create links too.
    """
    with suppress(FileNotFoundError):
        link_status = os.stat(name, dir_fd=folder, follow_symlinks=False)
        follow = stat.S_ISLNK(link_status.st_mode) and link_status.st_uid == os.geteuid()
        mode = os.stat(name, dir_fd=folder, follow_symlinks=follow).st_mode
        if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
            return os.open(name, os.O_RDONLY | (NO_LINK & ~os.O_NOFOLLOW if follow else NO_LINK), dir_fd=folder)
    return None


def _owner(status: os.stat_result) -> tuple[str, str]:
    user = group = "root"
    with suppress(KeyError):
        user = pwd.getpwuid(status.st_uid).pw_name
    with suppress(KeyError):
        group = grp.getgrgid(status.st_gid).gr_name
    return user, group
