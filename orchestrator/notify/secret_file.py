"""A file of settings with secrets that is read again and again, so that edits apply at once."""

from collections.abc import Callable
from pathlib import Path

import structlog

from orchestrator.config.problems import ConfigError
from orchestrator.config.yaml_text import MAX_BYTES
from orchestrator.store.secret_files import read_secret


class SecretFile[T]:
    """`value` has the entries of the last good file, and `problem` says why a later one was rejected."""

    def __init__(self, path: Path, parse: Callable[[bytes, Path], tuple[T, ...]], log_event: str) -> None:
        self._path, self._parse, self._log_event = path, parse, log_event
        self._content: bytes | None = b""
        self.value: tuple[T, ...] = ()
        self.problem = ""

    def reload(self) -> None:
        """Read the file. A missing one has no entries."""
        problem = ""
        try:
            try:
                content = read_secret(self._path, max_bytes=MAX_BYTES + 1)
            except FileNotFoundError:
                content = b""
            if content == self._content:
                return
            self._content = content
            self.value = self._parse(content, self._path)
        except OSError as error:
            self._content, problem = None, f"{self._path}: {error.strerror}"
        except ConfigError as error:
            problem = str(error)
        if problem and problem != self.problem:
            structlog.get_logger().warning(self._log_event, problem=problem)
        self.problem = problem
