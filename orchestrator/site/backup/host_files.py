"""Saves and restores the operator's files outside the configuration directory, as the inventory says."""

import grp
import os
import shlex
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dataplane.host import atomic_file
from fsm.text import printable
from orchestrator.config.etcd_service import BUNDLED, HOST, etcd_service
from orchestrator.site import systemd
from orchestrator.site.backup.archive import FILES, HOST_FOLDER, Backup, Entry
from orchestrator.site.backup.inventory import INVENTORY, OF_HOST_ETCD, Handling, handling_of
from orchestrator.site.backup.outside import outside_paths
from orchestrator.site.backup.owners import owner_ids
from orchestrator.site.etcd.env_file import read_settings

MAX_FILE_BYTES = 4 << 20


def _on_host(etc: Path, path: str) -> Path:
    """Return an absolute path within the tree whose /etc/bgplb is `etc`."""
    return etc.parent.parent / path.lstrip("/")


def collect(etc: Path) -> tuple[dict[str, Entry], dict[str, str]]:
    """Return the files that a backup holds, and a description of those that it only names, by absolute path."""
    held, named = dict[str, Entry](), dict[str, str]()
    for path, handling in _present(_on_host(etc, "/")):
        try:
            status = (file := _on_host(etc, path)).stat()
            if handling is Handling.NAMED:
                named[path] = "your own program"
            elif not stat.S_ISREG(status.st_mode) or status.st_size > MAX_FILE_BYTES:
                named[path] = f"no file of at most {MAX_FILE_BYTES >> 20} MiB"
            elif handling is Handling.INSTALLED and (status.st_uid != os.geteuid() or status.st_mode & 0o022):
                named[path] = "not only root can change it"
            elif not (data := file.read_bytes()).startswith(systemd.HEADER.encode()):
                held[path] = Entry(data, status.st_mode & 0o755, group=_group(status.st_gid))
        except OSError as error:
            named[path] = str(error.strerror)
    return held, {printable(path, 1024): text for path, text in named.items()}


def _present(root: Path) -> Iterator[tuple[str, Handling]]:
    foreign = () if etcd_service() == HOST else OF_HOST_ETCD
    for handling in (Handling.INSTALLED, Handling.ATTACHED, Handling.NAMED):
        for file in sorted(x for each in INVENTORY[handling] if each not in foreign for x in root.glob(each[1:])):
            path = "/" / file.relative_to(root)
            is_blank = path in (HOST.defaults, BUNDLED.defaults) and not read_settings(file)
            if handling_of(str(path)) is handling and not is_blank and not file.is_char_device():  # a masked unit
                yield str(path), handling


def _group(gid: int) -> str:
    with suppress(KeyError):
        return grp.getgrgid(gid).gr_name
    return "root"


def omitted(backup: Backup, etc: Path) -> dict[str, str]:
    """Return each path that the site uses and the backup lacks, with a description."""
    named = outside_paths({**backup.files, **backup.host_files}, etc) | backup.header.omitted
    return {path: text for path, text in named.items() if path not in backup.host_files}


def restore(backup: Backup, etc: Path) -> list[str]:
    """Write the files that suit any host, and return a warning for each other that this one lacks."""
    warnings = []
    for path, entry in backup.host_files.items():
        file = _on_host(etc, path)
        with suppress(OSError):  # /usr may be read-only, and the site serves without the file
            if handling_of(path) is Handling.INSTALLED and not os.path.lexists(file):
                file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
                atomic_file.write(file, entry.data or b"", mode=entry.mode & 0o755, owner=(0, owner_ids(entry)[1]))
            if file.is_file() and file.read_bytes() == entry.data:
                continue
        member = f"{FILES}/{HOST_FOLDER}{printable(path)}"
        fix = f"if this host needs it, take it from: tar -xOf BACKUP {shlex.quote(member)}"
        warnings.append(f"{printable(path)} was not restored; {fix}")
    return warnings + [
        f"{printable(path)} ({printable(text)}) is not in the backup; copy it to this host"
        for path, text in omitted(backup, etc).items()
        if not os.path.lexists(_on_host(etc, path))
    ]
