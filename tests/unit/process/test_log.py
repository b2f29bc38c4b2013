"""The log has one line per event and contains no secrets."""

import io
import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import structlog

from fsm.records import HistoryEntry
from orchestrator.process import log


@pytest.fixture
def stream() -> Iterator[io.StringIO]:
    """Capture the log, and restore the logging configuration afterwards."""
    handlers, level = logging.root.handlers[:], logging.root.level
    yield io.StringIO()
    structlog.reset_defaults()
    structlog.contextvars.clear_contextvars()
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


def test_json_log_has_one_object_per_line_with_role_and_name(stream: io.StringIO) -> None:
    log.configure("info", "json", role="node_agent", name="gw-a", stream=stream)
    structlog.get_logger().debug("nothing")
    structlog.get_logger().info("announced", prefixes=["192.0.2.0/26"])
    logging.getLogger("grpc").warning("a library speaks: %s", 5)
    logging.getLogger("grpc").info("too low")
    first, second = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert (first["event"], first["role"], first["name"], first["level"]) == ("announced", "node_agent", "gw-a", "info")
    assert first["prefixes"] == ["192.0.2.0/26"]
    assert (second["event"], second["name"], second["level"]) == ("a library speaks: 5", "gw-a", "warning")


def test_console_log_shows_the_event_without_escape_codes(stream: io.StringIO) -> None:
    log.configure("info", "console", role="edge_agent", name="edge-1", stream=stream)
    structlog.get_logger().info("steered", pool="p")
    assert "steered" in stream.getvalue()
    assert "\x1b" not in stream.getvalue()


def test_unexpected_exception_is_logged_with_its_traceback(stream: io.StringIO) -> None:
    log.configure("info", "json", role="edge_agent", name="edge-1", stream=stream)
    try:
        raise RuntimeError("here")
    except RuntimeError:
        log.log_internal_error()
    [line] = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert "test_unexpected_exception_is_logged_with_its_traceback" in line["exception"]


def test_log_redacts_secrets_at_any_depth(stream: io.StringIO) -> None:
    log.configure("info", "json", role="r", name="n", stream=stream)
    structlog.get_logger().info(
        "x",
        private_key="SECRET",
        password="SECRET",
        nested={"etcd": {"clientSecret": "SECRET", "user": "u"}},
        items=[{"token": "SECRET"}, {"api-token": "SECRET"}],
        tokens_seen=3,
    )
    assert "SECRET" not in stream.getvalue()
    assert stream.getvalue().count(log.REDACTED) == 5
    assert json.loads(stream.getvalue())["tokens_seen"] == 3


@pytest.mark.parametrize(
    ("name", "secret"),
    [
        ("key", True),
        ("preshared_key", True),
        ("PrivateKey", True),
        ("db.password", True),
        ("passphrase", True),
        ("public_key", False),
        ("store_key", False),
        ("private_key_file", False),
        ("monkey", False),
        ("keepalive", False),
        ("name", False),
    ],
)
def test_secret_log_fields_are_recognised_by_name(name: str, secret: bool) -> None:
    assert log.is_secret(name) is secret


def test_transition_log_line_has_states_trigger_and_epoch() -> None:
    entry = HistoryEntry(3, "ActiveHealthy", "FailureDetected", "OwnerUnfit", "session down", {}, 8, "gw-a", "gw-b", 1)
    assert log.transition("pool", "p", entry) == {
        "machine": "pool/p",
        "from": "ActiveHealthy",
        "to": "FailureDetected",
        "trigger": "OwnerUnfit",
        "cause": "session down",
        "epoch": 8,
        "owner": "gw-a",
        "target": "gw-b",
        "seq": 3,
    }


def test_an_event_is_logged_at_the_level_of_its_call(stream: io.StringIO) -> None:
    log.configure("info", "json", role="orchestrator", name="orch-1", stream=stream)
    log.log_event("lease lost")
    for level in (logging.DEBUG, logging.WARNING, logging.ERROR):
        log.log_event("registered", level=level)
    assert [json.loads(line)["level"] for line in stream.getvalue().splitlines()] == ["info", "warning", "error"]


@pytest.mark.parametrize(
    ("before", "after", "level"),
    [
        ("ActiveHealthy", "FailureDetected", logging.WARNING),
        ("Idle", "Stranded", logging.ERROR),
        ("Stranded", "Stranded", logging.INFO),
        ("Stranded", "Idle", logging.INFO),
    ],
)
def test_only_entering_a_bad_state_is_logged_above_info(before: str, after: str, level: int) -> None:
    assert log.transition_level(before, after) == level


@pytest.mark.parametrize(("is_journal", "expected"), [(True, ["<6>{", "<4>{", "<3>{"]), (False, ['{"ev'] * 3)])
def test_log_lines_have_a_priority_prefix_only_under_journald(
    tmp_path: Path, is_journal: bool, expected: list[str]
) -> None:
    script = (
        "from orchestrator.process.log import *; configure('info', 'json', role='r', name='n')\n"
        "log_event('started'); log_event('lease lost', level=logging.WARNING); logging.error('from a library')"
    )
    with (tmp_path / "log").open("w") as file:
        status = os.fstat(file.fileno())
        environment = {"JOURNAL_STREAM": f"{status.st_dev}:{status.st_ino + (not is_journal)}"}
        subprocess.run([sys.executable, "-c", script], stderr=file, env=environment, check=True)
    assert [line[:4] for line in (tmp_path / "log").read_text().splitlines()] == expected
