"""Adds and removes the receivers of notifications in an orchestrator's receivers file. Raises OSError, ConfigError."""

import os
import pwd
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from dataplane.host import atomic_file
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.sections import UNIT_USER
from orchestrator.notify.receivers import Receiver, content_after, parse, scheme_of, text_of, validate


def read(file: Path) -> tuple[Receiver, ...]:
    """Return the receivers in `file`, or none if it does not exist."""
    try:
        return parse(file.read_bytes(), file)
    except FileNotFoundError:
        return ()


def write(file: Path, receivers: Sequence[Receiver], config: OrchestratorConfig) -> None:
    """Replace the file, or remove it if nothing remains in it."""
    validate({"receivers": [receiver.model_dump() for receiver in receivers]}, file)
    content = content_after(file.read_bytes() if file.exists() else b"", receivers, file)
    write_secret(file, "" if content == {"receivers": []} else text_of(content), config)


def write_secret(file: Path, text: str, config: OrchestratorConfig) -> None:
    """Replace a file so that only the orchestrator's user can read it, or remove it if `text` is empty."""
    if text:
        atomic_file.write(file, text.encode(), owner=_owner(config) if os.geteuid() == 0 else None)
    else:
        file.unlink(missing_ok=True)


def _owner(config: OrchestratorConfig) -> tuple[int, int] | None:
    """Return the orchestrator's UID and GID: those of its socket or etcd key, or else of the unit's user."""
    for path in filter(None, (config.admin_socket, config.etcd.key)):
        with suppress(FileNotFoundError):
            status = path.stat()
            return status.st_uid, status.st_gid
    with suppress(KeyError):
        user = pwd.getpwnam(UNIT_USER)
        return user.pw_uid, user.pw_gid
    return None


def default_name(url: str, taken: Collection[str], *, heartbeat: bool) -> str:
    """Return a free name that says what kind of receiver `url` is, such as `ntfys` or `webhook-2`."""
    scheme = scheme_of(url)
    stem = "heartbeat" if heartbeat else "webhook" if scheme in ("http", "https") else scheme
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if name not in taken)
