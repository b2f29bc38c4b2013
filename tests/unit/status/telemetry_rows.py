"""A tunnel's telemetry, and its rows in the status."""

from typing import Any

import pytest

from fsm.records.telemetry import TunnelTelemetry
from orchestrator.cli.status_tables import show_traffic, show_tunnels
from tests.support.cli.fakes import KEYS

TUNNEL = TunnelTelemetry(12.34, 0.5, 2.3, 75, "Established", "Up")
EDGE_KEY, TUNNELS_KEY = KEYS.traffic("edge", "edge-1"), KEYS.tunnels("edge-1")


def rows(found: dict[str, Any], capsys: pytest.CaptureFixture[str]) -> list[str]:
    show_tunnels(found["edges"])
    show_traffic(found)
    return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
