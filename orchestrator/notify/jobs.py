"""What the orchestrator asks of the sender process (`orchestrator.notify.sender`), and what it answers."""

from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal
from urllib.parse import urlsplit

TIMEOUT_S = 30.0
HTTP_TIMEOUT_S = (10, 20)
"""For connecting and for reading."""

SAY_READY = "BGPLB_SAY_READY"
"""With this variable set, the sender prints an empty line when it has loaded, and is about to contact the receivers."""
STAY = "BGPLB_STAY"
"""With this one, it takes one list of jobs per line, until its input ends."""
LOCAL_CAUSE = "the cause is on this host, not at the receiver"


@dataclass(frozen=True, slots=True)
class Job:
    """One thing to do with a URL: `send` it the message, `ping` it, or only `check` that it can work.

    `post` sends the message if the URL is a JSON webhook, and otherwise succeeds without doing anything.
    """

    action: Literal["send", "post", "ping", "check"]
    receiver: str
    url: str = field(repr=False)
    message: dict[str, Any] = field(default_factory=dict)
    recipient: int | None = None
    """The index of the URL's address, chat or topic that gets the message, or None for all."""


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a job. `error` is empty on success, and never contains any part of the URL.

    `rejected` means that the receiver has refused this very message, so that a retry would fail too.
    """

    receiver: str
    error: str = ""
    service: str = ""
    rejected: bool = False
    recipient: int | None = None
    """As in the job."""
    recipients: int = 0
    """How many the URL has; 0 if it could not be examined."""
    reached: tuple[int, ...] = ()
    """The indexes of those that got the message, if a job for all of them has failed."""


Transport = Callable[[Sequence[Job], float], AsyncIterator[Result]]
"""Runs jobs for different recipients in parallel, within a timeout in seconds, and yields results as they arrive."""


def describe_errors(errors: Sequence[str]) -> str:
    """Join the errors of all recipients of a URL. They are numbered, because a topic or a chat may be a secret."""
    if len(set(errors)) == 1:
        return errors[0]
    numbered = enumerate(errors, 1)
    return "; ".join(f"recipient {number} of {len(errors)}: {error}" for number, error in numbered if error)


def is_http(url: str) -> bool:
    """Whether `url` is a valid http or https URL."""
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
