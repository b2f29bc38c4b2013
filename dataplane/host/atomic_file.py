"""Atomic file replacement that never follows symlinks.

A directory's owner can plant anything under any name. So `write` never opens an existing file: it creates a temporary
one and renames it.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

NO_LINK = os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
"""Flags for opening a regular file: a symlink is an error, and a FIFO does not block."""


def read(path: Path) -> bytes:
    """Read a file. Raises OSError, also if it is a symlink."""
    with _with_filename(path), os.fdopen(os.open(path, os.O_RDONLY | NO_LINK), "rb") as file:
        return file.read()


def write(
    path: Path, content: bytes, *, mode: int = 0o600, owner: tuple[int, int] | None = None, durable: bool = True
) -> None:
    """Atomically replace a file in an existing directory. Raises OSError, leaving the old content in place.

    `owner` is a (uid, gid) pair and needs root. `durable` syncs the file so that it survives a power cut, which takes
    about 0.5 ms on a local disk.
    """
    with _with_filename(path):
        _write(path, content, mode, owner, durable)


@contextmanager
def _with_filename(path: Path) -> Iterator[None]:
    """Set `path` as the filename of any OSError, which otherwise names a descriptor, a temporary file or nothing."""
    try:
        yield
    except OSError as error:
        error.filename = str(path)
        raise


def _write(path: Path, content: bytes, mode: int, owner: tuple[int, int] | None, durable: bool) -> None:
    temporary = f".{path.name}.new"
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with suppress(FileNotFoundError):
            os.unlink(temporary, dir_fd=directory)  # left by a crash, or planted
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | NO_LINK, mode, dir_fd=directory)
        try:
            if owner is not None:
                os.fchown(descriptor, *owner)
            if stat.S_IMODE(os.fstat(descriptor).st_mode) != mode:  # a network share may refuse every chmod
                os.fchmod(descriptor, mode)  # whatever the process's umask is
            append(descriptor, content, durable=durable)
            os.rename(temporary, path.name, src_dir_fd=directory, dst_dir_fd=directory)
        except BaseException:
            with suppress(FileNotFoundError):  # an interrupt may come after the rename
                os.unlink(temporary, dir_fd=directory)
            raise
        finally:
            os.close(descriptor)
        if durable:
            os.fsync(directory)
    finally:
        os.close(directory)


def sync_folder(folder: Path) -> None:
    """Make the renames and deletions in a folder survive a power cut. Raises OSError."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_for_bird(path: Path, text: str) -> None:
    """Atomically replace a BIRD configuration file on a tmpfs, without syncing. Raises OSError.

    BIRD normally runs as root. Under its own user, it can read the file if the directory has its group and is setgid.
    """
    write(path, text.encode(), mode=0o640, durable=False)


def append(descriptor: int, content: bytes, *, durable: bool = True) -> None:
    """Write all of `content` to an open file. After an OSError, part of it may have been written."""
    data = memoryview(content)
    while data:
        data = data[os.write(descriptor, data) :]  # writes can be short
    if durable:
        os.fsync(descriptor)
