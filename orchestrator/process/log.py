"""Structured logging to standard error, as JSON or console text, with secrets redacted."""

import io
import json
import logging
import os
import re
import select
import sys
from collections.abc import MutableMapping
from functools import lru_cache, partial
from typing import Any, TextIO, cast

import structlog

from fsm.records import HistoryEntry
from fsm.types import PoolState

REDACTED = "(redacted)"
_SECRET_WORDS = frozenset({"key", "password", "passphrase", "secret", "token"})
_HARMLESS = frozenset({"public_key", "store_key", "password_file", "private_key_file", "key_file"})
"""Field names that contain a secret word but hold public values: public keys, file paths and etcd keys."""

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

PRIORITIES = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}
"""The syslog priority of each level."""

_TRANSITION_LEVELS: dict[object, int] = {PoolState.FAILURE_DETECTED: logging.WARNING, PoolState.STRANDED: logging.ERROR}


def log_event(event: str, *, level: int = logging.INFO, **fields: Any) -> None:
    """Log an event at a level of `logging`. This is the log function that the daemons give their components."""
    structlog.get_logger().log(level, event, **fields)


def configure(level: str, format_: str, *, role: str, name: str, stream: TextIO | None = None) -> None:
    """Set up logging. `level` and `format_` come from the configuration's `log` section.

    Every line carries `role` and `name`. Library logs are included from `warning` up. The default stream is standard
    error, written without blocking. If that is the journal, each line also gets its priority.
    """
    out = stream if stream is not None else cast(TextIO, LossyStream(sys.stderr.fileno()))
    shared: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
        redact,
    ]
    renderer = _renderer(format_, out)
    if stream is None and _is_journal(sys.stderr.fileno()):
        renderer = partial(_with_priority, renderer)
    structlog.configure(
        processors=[*shared, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=structlog.WriteLoggerFactory(out),
        cache_logger_on_first_use=False,
    )
    structlog.contextvars.clear_contextvars()
    structlog.contextvars.bind_contextvars(role=role, name=name)
    handler = logging.StreamHandler(out)
    processors = [structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer]
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(processors=processors, foreign_pre_chain=shared))
    logging.basicConfig(level=max(LEVELS[level], logging.WARNING), handlers=[handler], force=True)


def log_internal_error() -> None:
    structlog.get_logger().error("internal error", exc_info=True)


def _is_journal(descriptor: int) -> bool:
    """Whether systemd connected the descriptor to the journal. The variable alone may be inherited."""
    status = os.fstat(descriptor)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def _with_priority(renderer: Any, logger: Any, method: str, event: MutableMapping[str, Any]) -> str:
    """Render an event, and start each line with the prefix that journald strips and takes as its priority."""
    prefix = f"<{PRIORITIES.get(event.get('level', ''), PRIORITIES['info'])}>"
    return prefix + str(renderer(logger, method, event)).replace("\n", f"\n{prefix}")


def _renderer(format_: str, out: TextIO) -> Any:
    if format_ == "console":
        return structlog.dev.ConsoleRenderer(colors=out.isatty())
    return structlog.processors.JSONRenderer(sort_keys=False)


def redact(logger: Any, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Return the log event with the values of secret-named fields redacted, at any depth. A structlog processor."""
    return {name: _redact_value(str(name), value) for name, value in event.items()}


@lru_cache(maxsize=1024)
def is_secret(name: str) -> bool:
    """Whether a field of this name may hold a secret: one of its words is key, password, secret or token."""
    if name.lower() in _HARMLESS:
        return False
    words = re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower()
    return any(word in _SECRET_WORDS for word in re.split(r"[^a-z0-9]+", words))


def _redact_value(name: str, value: Any) -> Any:
    if is_secret(name) and value not in (None, ""):
        return REDACTED
    if type(value) is str:
        return value
    if isinstance(value, dict):
        return {key: _redact_value(str(key), inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [_redact_value(name, inner) for inner in value]
    return value


def transition(type_: str, name: str, entry: HistoryEntry) -> dict[str, Any]:
    """Return the log fields of a state transition: `log.info("transition", **transition(...))`."""
    fields: dict[str, Any] = {
        "machine": f"{type_}/{name}",
        "from": entry.from_state,
        "to": entry.to_state,
        "trigger": entry.event,
        "cause": entry.cause,
        "epoch": entry.epoch,
        "owner": entry.owner,
        "target": entry.target,
        "seq": entry.seq,
        "evidence": dict(entry.evidence),
        "phases_ms": dict(entry.phases_ms),
    }
    return {key: value for key, value in fields.items() if value not in (None, "", {})}


def transition_level(before: object, after: object) -> int:
    """Return the log level of a transition between two states. Only entering a bad state is above info."""
    return logging.INFO if after == before else _TRANSITION_LEVELS.get(after, logging.INFO)


MAX_WRITE_BYTES = select.PIPE_BUF
"""Bytes that a writable pipe accepts without blocking: 4096 on Linux."""


class LossyStream(io.TextIOBase):
    """A non-blocking text stream on a descriptor. Drops whole lines, unless the reader stalls in mid-line.

    The reader may be stalled, gone or out of disk space, and losing lines is better than stalling the daemon. Lines
    that cannot be written at once are dropped, and their count is logged when writing resumes.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._poll = select.poll()
        self._poll.register(descriptor, select.POLLOUT)
        self._is_mid_line = False
        """Whether the last line was only partly written."""
        self.lost = 0
        """Dropped lines that have not been reported yet."""

    def write(self, text: str) -> int:
        """Write the text or drop it. Never blocks or raises OSError."""
        if self.lost and self._try_write(self._notice()):
            self.lost = 0
        if self.lost or not self._try_write(text):
            self.lost += 1
        return len(text)

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def _notice(self) -> str:
        notice = {"event": "lines of the log were lost", "lines": self.lost, "level": "warning"}
        return json.dumps(notice, separators=(",", ":")) + "\n"

    def _try_write(self, text: str) -> bool:
        """Write as much as possible without blocking. Returns whether everything was written."""
        data = (("\n" if self._is_mid_line else "") + text).encode("utf-8", "replace")
        written = 0
        try:
            while written < len(data) and self._writable():
                written += os.write(self._descriptor, data[written : written + MAX_WRITE_BYTES])
        except OSError:
            pass  # a closed pipe or a full disk is treated like a stalled reader
        self._is_mid_line = (self._is_mid_line and written == 0) or 0 < written < len(data)
        return written == len(data)

    def _writable(self) -> bool:
        """Whether the descriptor is writable without blocking. A regular file always is."""
        return any(event & select.POLLOUT for _, event in self._poll.poll(0))
