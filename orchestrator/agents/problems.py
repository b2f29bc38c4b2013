"""An agent's active problems: one message per component, logged once and reported until it is cleared."""

from collections.abc import Callable, Mapping
from traceback import extract_tb

from birdctl.errors import BirdError
from dataplane.errors import DataplaneError
from orchestrator.daemon.state_file import StateFileError

MAX_CHARS = 500
"""Length limit of a message. An error may name a thousand pools, and every problem is written to the store."""


class NoRetry(str):
    """The key, or the category, of problems that another reconcile pass cannot fix."""


SET_ASIDE = NoRetry("rejected")
"""Category for invalid desired state that the agent rejected."""
ON_DISK = NoRetry(f"{SET_ASIDE}, in the state file:")
"""Category for invalid entries in the state file. They are cleared by the first update from the store."""

MEMORY = NoRetry("store identity")
"""Key for a failure to save the store's identity and revision. That is written often, so it shows a full disk first."""

PORTS, NARROW = NoRetry("ports"), NoRetry("mtu")
"""Keys for SNAT port exhaustion and for a fabric MTU that is too small. Only an operator can fix these."""

ENDPOINT = NoRetry("endpoint")
"""Category for an edge whose host name does not resolve."""

_EXPECTED = (BirdError, DataplaneError, StateFileError, ValueError)
"""Expected errors, whose messages need no source location."""


def brief(error: object) -> str:
    """Format an error, truncated to MAX_CHARS. An unexpected one also gets its type and source location."""
    text = str(error)
    if isinstance(error, Exception) and not isinstance(error, _EXPECTED) and error.__traceback__ is not None:
        at = extract_tb(error.__traceback__)[-1]
        text = f"{type(error).__name__} in {at.name}, line {at.lineno}: {text}"
    return text if len(text) <= MAX_CHARS else f"{text[:MAX_CHARS]}..."


class Problems:
    """Active problem messages, keyed by component (`where`), such as `kernel` or `bird`."""

    def __init__(self, log: Callable[..., None]) -> None:
        self._log = log
        self._texts: dict[str, str] = {}

    def __contains__(self, where: str) -> bool:
        return where in self._texts

    def __bool__(self) -> bool:
        return bool(self._texts)

    @property
    def pressing(self) -> bool:
        """Whether any active problem might be fixed by another reconcile pass."""
        return any(not isinstance(key, NoRetry) for key in self._texts)

    def set(self, where: str, error: object) -> None:
        """Record a problem, and log it if the message is new."""
        text = brief(error)
        if self._texts.get(where) != text:
            self._log("problem", where=where, what=text)
        self._texts[where] = text

    def say(self, where: str, text: str) -> None:
        """Set a component's problem, or clear it if `text` is empty."""
        if text:
            self.set(where, text)
        else:
            self.clear(where)

    def contained(self, where: str) -> "Contained":
        """Return a context manager that records an exception as a problem and clears the problem on success.

        Exiting instead would not help: the daemon would hit the same error after its restart, and do no other work.
        """
        return Contained(self, where)

    def clear(self, *where: str) -> None:
        for key in where:
            self._texts.pop(key, None)

    def exactly(self, kind: str, texts: Mapping[str, str]) -> None:
        """Replace all problems of the category `kind` with `texts`, which maps object names to messages.

        Each problem is stored under the key `KIND NAME`, which is `NoRetry` if `kind` is.
        """
        present = {type(kind)(f"{kind} {name}"): text for name, text in texts.items()}
        self.clear(*(key for key in self._texts.copy() if key.startswith(f"{kind} ") and key not in present))
        for key, text in present.items():
            self.set(key, text)

    def get(self, where: str) -> str:
        return self._texts.get(where, "")

    def told(self) -> tuple[str, ...]:
        """Return all problems as sorted `component: message` lines."""
        return tuple(f"{where}: {text}" for where, text in sorted(self._texts.items()))


class Contained:
    """A context manager that suppresses any `Exception` and records it as a problem. Cancellation propagates."""

    def __init__(self, problems: Problems, where: str) -> None:
        self._problems, self._where = problems, where

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        if error is None:
            self._problems.clear(self._where)
        elif isinstance(error, Exception):
            self._problems.set(self._where, error)
            return True
        return False
