"""The result type of doctor checks."""

from dataclasses import dataclass
from enum import StrEnum


class Word(StrEnum):
    """Severity, from best to worst. SKIPPED means that the check could not run."""

    OK = "ok"
    SKIPPED = "skipped"
    WARN = "warn"
    FAIL = "FAIL"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check. `part` is the component, `word` the severity, and `cure` the suggested fix, if any."""

    part: str
    word: Word
    text: str
    cure: str = ""


def ok(part: str, text: str) -> Finding:
    """Report a check that passed."""
    return Finding(part, Word.OK, text)


def fail(part: str, text: str, cure: str) -> Finding:
    """Report a check that failed; `cure` is the suggested fix."""
    return Finding(part, Word.FAIL, text, cure)


def warn(part: str, text: str, cure: str) -> Finding:
    """Report a risk that has not caused a failure yet; `cure` is the suggested fix."""
    return Finding(part, Word.WARN, text, cure)


def skipped(part: str, text: str, cure: str) -> Finding:
    """Report a check that could not run; `cure` says how to enable it."""
    return Finding(part, Word.SKIPPED, text, cure)
