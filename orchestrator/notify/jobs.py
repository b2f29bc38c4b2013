"""What the orchestrator asks of the sender process (`orchestrator.notify.sender`), and what it answers."""

from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal
from urllib.parse import urlsplit

TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Job:
    """One thing to do with a URL: `send` it the message, `ping` it, or only `check` that it names a service."""

    action: Literal["send", "ping", "check"]
    receiver: str
    url: str = field(repr=False)
    message: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a job. `error` is empty on success, and never contains any part of the URL.

    `rejected` means that the receiver has refused this very message, so that a retry would fail too.
    """

    receiver: str
    error: str = ""
    service: str = ""
    rejected: bool = False


Transport = Callable[[Sequence[Job], float], AsyncIterator[Result]]
"""Runs jobs for different receivers in parallel, within a timeout in seconds, and yields each result as it arrives."""


def is_http(url: str) -> bool:
    """Whether `url` is a valid http or https URL."""
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
