"""Confines this process, so that a mutant of code that deletes files or stops services cannot harm the machine."""

import ctypes
import os
import subprocess
import tempfile
from pathlib import Path

_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _READ_ONLY, _MS_PRIVATE = 442, -100, 0x8000, 1, 1 << 18
_libc = ctypes.CDLL(None, use_errno=True)


def enter(writable: Path) -> None:
    """Make all files outside `writable` read-only, and hide the network and the sockets in /run, such as systemd's.

    It needs root and Linux 5.12. Raises OSError and CalledProcessError.
    """
    _check(_libc.unshare(_CLONE_NEWNS | _CLONE_NEWNET))
    _change_mounts(Path("/"), _AT_RECURSIVE, add=_READ_ONLY)
    subprocess.run(["mount", "--no-mtab", "--bind", writable, writable], check=True)
    _change_mounts(writable, 0, remove=_READ_ONLY)
    subprocess.run(["mount", "--no-mtab", "--types", "tmpfs", "tmpfs", "/run"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.environ["TMPDIR"] = tempfile.tempdir = "/run"
    os.chdir(Path.cwd())  # it was opened on the read-only mount


def _change_mounts(path: Path, flags: int, *, add: int = 0, remove: int = 0) -> None:
    attributes = (ctypes.c_uint64 * 4)(add, remove, _MS_PRIVATE, 0)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _check(_libc.syscall(_MOUNT_SETATTR, _AT_FDCWD, bytes(path), flags, attributes, size))


def _check(result: int) -> None:
    if result:
        raise OSError(number := ctypes.get_errno(), f"no sandbox for the mutants: {os.strerror(number)}")
