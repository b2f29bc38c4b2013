"""The lab's errors. Exit codes match those of the main CLI."""


class LabError(Exception):
    """Base of the lab's errors: the text names what failed, where, and what to do next."""

    exit_code = 1


class UsageError(LabError):
    """Invalid command-line arguments."""

    exit_code = 2


class BadInput(LabError):
    """Invalid scenario file. The message names file, field, value and what is allowed."""

    exit_code = 3


class MissingPrerequisite(LabError):
    """The lab cannot run because root privileges, a required program or a kernel feature is missing."""

    exit_code = 8


class NotFound(LabError):
    """No such lab, host, service or fault."""

    exit_code = 4


class Unreachable(LabError):
    """A host's init or a daemon does not respond."""

    exit_code = 5


class InvalidState(LabError):
    """The operation is not possible in the lab's current state."""

    exit_code = 6


class TimedOut(LabError):
    """A wait or a command timed out."""

    exit_code = 7
