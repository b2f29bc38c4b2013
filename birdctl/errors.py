"""The exceptions raised by this package."""

from pathlib import Path


class BirdError(Exception):
    """Base class of all errors in configuring or querying BIRD."""


class ProtocolError(BirdError):
    """The bytes on the socket are not BIRD's control protocol, or a reply is larger than allowed."""


class BirdFileUnwritable(BirdError):
    """A configuration file could not be written. The file and the running configuration are unchanged."""

    def __init__(self, path: Path, error: OSError) -> None:
        self.path = path
        super().__init__(f"{path}: can't be written: {error.strerror}; is its file system full?")


class BirdUnreachable(BirdError):
    """The control socket is missing, refused the connection, or closed during a command.

    If `sent` is true, the commands may have been executed and the caller must read the state back.
    """

    def __init__(self, path: Path, reason: str, *, sent: bool = False) -> None:
        self.path = path
        self.reason = reason
        self.sent = sent
        caveat = "; the command may have been executed" if sent else ""
        super().__init__(f"BIRD at {path} is unreachable: {reason}{caveat}; check that its service is running")


class BirdTimeout(BirdError):
    """BIRD did not reply in time.

    If `sent` is true, the commands may still be executed and the caller must read the state back. Otherwise they were
    never sent.
    """

    def __init__(self, path: Path, command: str, timeout_s: float, *, sent: bool) -> None:
        self.path = path
        self.command = command
        self.timeout_s = timeout_s
        self.sent = sent
        outcome = "it may have been executed" if sent else "it was not sent"
        super().__init__(f"BIRD at {path} did not answer {command!r} within {timeout_s:g} s: {outcome}")


class BirdRefused(BirdError):
    """BIRD rejected a command with an 8xxx or 9xxx reply.

    `text` is BIRD's message. For a configuration error it starts with FILE:LINE:COLUMN.
    """

    def __init__(self, code: int, text: str, command: str) -> None:
        self.code = code
        self.text = text
        self.command = command
        super().__init__(f"BIRD refused {command!r}: {code:04d} {text}")


class BirdNotConverged(BirdError):
    """BIRD accepted the configuration, but its exports did not converge within `settle_s`.

    `differences` lists the missing and surplus protocols, and prefixes per session.
    """

    def __init__(self, path: Path, differences: tuple[str, ...], settle_s: float) -> None:
        self.path = path
        self.differences = differences
        self.settle_s = settle_s
        super().__init__(
            f"BIRD at {path} has not converged after {settle_s:g} s: {'; '.join(differences)}; "
            "see `show protocols all` of these protocols"
        )
