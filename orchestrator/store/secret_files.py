"""Reads secret files, refusing any that other users can access."""

import errno
import os
import stat
from pathlib import Path


class SecretFileError(OSError):
    """A secret file has an unsafe mode or owner, or unusable content. `filename` names it and `strerror` says why."""

    def __init__(self, path: Path, reason: str, fix: str = "") -> None:
        super().__init__(errno.EPERM, f"{reason}: {fix}" if fix else reason, str(path))
        self.reason, self.fix = reason, fix


def read_secret(path: Path, *, follow: bool = True, max_bytes: int = -1) -> bytes:
    """Read a file that only its owner (we or root) can access, or that root shares read-only with our group.

    Raises OSError if it cannot be opened, and SecretFileError for an unsafe mode or owner; neither includes file
    content. Symbolic links are refused unless `follow` is set. At most `max_bytes` are read.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | (0 if follow else os.O_NOFOLLOW))
    with os.fdopen(descriptor, "rb") as file:
        status = os.fstat(descriptor)
        mode = stat.S_IMODE(status.st_mode)
        if not stat.S_ISREG(status.st_mode):
            raise SecretFileError(path, "not a plain file")
        if mode & 0o077 and not _is_group_secret(status):
            text = f"others may read or change it (mode {mode:04o})"
            raise SecretFileError(path, text, "chmod 600 it, and treat the secret as leaked")
        if status.st_uid not in (0, os.geteuid()):
            fix = f"if that user's program needs it, run this as that user; otherwise give it to user {os.geteuid()}"
            raise SecretFileError(path, f"it belongs to user {status.st_uid}, neither to us nor to root", fix)
        return file.read(max_bytes)


def _is_group_secret(status: os.stat_result) -> bool:
    """Whether root owns the file and only one of our groups may read it, as with Secrets in a non-root pod."""
    if os.geteuid() == 0 or status.st_uid != 0 or status.st_mode & 0o037:
        return False
    return status.st_gid in (os.getegid(), *os.getgroups())


def read_password(path: Path) -> str:
    """Return a secret file's first line. Raises as `read_secret` does, and SecretFileError if it is empty."""
    try:
        lines = read_secret(path).decode().splitlines()
    except UnicodeDecodeError:
        raise SecretFileError(path, "its first line is not UTF-8 text") from None  # the cause would show the content
    if not lines or not lines[0]:
        raise SecretFileError(path, "its first line, which is the password, is empty")
    return lines[0]
