"""Only an agent whose tunnels end with it has its remaining connections reset."""

from unittest.mock import AsyncMock

import pytest

from dataplane.errors import KernelTimeout
from dataplane.watchdog.container import PID_VARIABLE
from orchestrator.process import going_down


@pytest.mark.parametrize(
    ("variable", "answers", "expected"),
    [
        (PID_VARIABLE, ["running\n"], True),
        ("RUNTIME_DIRECTORY", ["stopping\n"], True),
        ("RUNTIME_DIRECTORY", ["running\n", "disabled\n"], True),
        ("RUNTIME_DIRECTORY", ["degraded\n", "enabled\n"], False),
        ("RUNTIME_DIRECTORY", [KernelTimeout("systemctl", 1)], False),
        ("OTHER", ["stopping\n"], False),
    ],
    ids=["container", "shutdown", "removal", "stop", "no answer", "no unit"],
)
async def test_a_stop_is_told_from_a_shutdown(monkeypatch, variable, answers, expected):
    for name in (PID_VARIABLE, "RUNTIME_DIRECTORY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(variable, "1")
    monkeypatch.setattr(going_down, "run", AsyncMock(side_effect=answers))
    assert await going_down.is_going_down() == expected
