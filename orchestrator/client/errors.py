"""The error of an operation on a site, and the exit code that the CLI gives it."""

import enum


class ExitCode(enum.IntEnum):
    """Exit codes. Code 2 (usage error) comes from the argument parser."""

    DONE = 0
    CHECK_FAILED = 1
    BAD_INPUT = 3
    NOT_FOUND = 4
    UNREACHABLE = 5
    REFUSED = 6
    TIMED_OUT = 7
    PREREQUISITE = 8


class BgplbError(Exception):
    """An expected failure, printed without a traceback. The message should say what to do next."""

    def __init__(self, code: ExitCode, text: str) -> None:
        self.code = code
        super().__init__(text)

    def __reduce__(self) -> tuple[object, ...]:
        """Support pickle and copy. A process pool hangs if it cannot rebuild a worker's exception."""
        return type(self), (self.code, str(self)), vars(self)
