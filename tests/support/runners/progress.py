"""A pytest plugin that tells `make test-slow` about each test when it starts and ends, in a line of JSON."""

import time
from pathlib import Path

import msgspec
import pytest


class Progress(msgspec.Struct):
    test: str
    started_s: float
    duration_s: float = 0
    """Of its setup, call and teardown."""
    outcome: str = "running"
    """Otherwise passed, skipped or failed."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--progress", type=Path, help="the file to append to")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(config.option.progress))


class Reporter:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._started_s: dict[str, float] = {}
        self._reports: dict[str, list[pytest.TestReport]] = {}

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._started_s[nodeid] = time.time()
        self._write(Progress(nodeid, self._started_s[nodeid]))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        phases = self._reports.setdefault(report.nodeid, [])
        phases.append(report)
        if report.when not in ("setup", "call"):  # the teardown, or the crash of a worker
            outcomes = {phase.outcome for phase in phases}
            outcome = next(each for each in ("failed", "skipped", "passed") if each in outcomes)
            started_s = self._started_s.get(report.nodeid, time.time())
            self._write(Progress(report.nodeid, started_s, sum(phase.duration for phase in phases), outcome))

    def _write(self, progress: Progress) -> None:
        with self._file.open("ab") as file:
            file.write(msgspec.json.encode(progress) + b"\n")
