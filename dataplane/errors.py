"""The exceptions raised by this package.

They wrap and chain errors of pyroute2, asyncio and the operating system. Those are implementation details, and their
messages say neither what was attempted nor how to fix it.
"""

import errno as errno_names
import os
from collections.abc import Iterator
from contextlib import contextmanager
from signal import strsignal


class DataplaneError(Exception):
    """Base of every error that this package raises on purpose."""


class KernelError(DataplaneError):
    """An operation failed in the kernel, or in a program such as nft that configures it."""


class KernelRefused(KernelError):
    """The kernel rejected an operation, which changed nothing.

    ``errno`` is the error number, or 0 if a program gave only a message. ``op`` is the attempted operation.
    """

    def __init__(self, errno: int, op: object, detail: str = "") -> None:
        if errno:
            name = errno_names.errorcode.get(errno, str(errno))
            super().__init__(f"the kernel refused {op}: {name}: {detail or os.strerror(errno)}")
        else:
            super().__init__(f"{op} failed: {detail}")
        self.errno = errno
        self.op = op


class ProgramKilled(KernelRefused):
    """A program such as nft died from the signal with the number ``signal``."""

    def __init__(self, op: object, signal: int, detail: str) -> None:
        super().__init__(0, op)
        self.args = (f"{op} died from signal {signal} ({strsignal(signal)}): {detail or 'see journalctl --dmesg'}",)
        self.signal = signal


class KernelTimeout(KernelError):
    """An operation timed out. It may or may not have been applied, so the caller must read the state back."""

    def __init__(self, op: object, seconds: float) -> None:
        super().__init__(f"{op} timed out after {seconds:g} s; it may still have been applied")
        self.op = op


class Conflict(KernelError):
    """A foreign object occupies a name, route or port that we need. Nothing was changed.

    ``problems`` names each object and tells the operator how to resolve the conflict.
    """

    def __init__(self, problems: tuple[str, ...]) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


class ProgramMissing(KernelError):
    """A program that this package starts is not installed in any of the trusted folders."""

    def __init__(self, program: str, package: str, folders: tuple[str, ...]) -> None:
        from dataplane.host.distribution import missing_package  # every command imports this module

        super().__init__(f"{program} was not found in {', '.join(folders)}: {missing_package(package)}")
        self.program = program
        self.package = package


class FeatureMissing(KernelError):
    """The kernel was built without a required feature, which the message names."""


class KeyFileError(DataplaneError):
    """A private key file can't be used. The text names path and reason, never the key."""


class NoPublicKey(DataplaneError, ValueError):
    """A string is not a valid WireGuard public key. The message includes it, since it is not secret."""


@contextmanager
def suppress_errno(code: int) -> Iterator[None]:
    """Like `contextlib.suppress`, for a KernelRefused with this error number."""
    try:
        yield
    except KernelRefused as error:
        if error.errno != code:
            raise
