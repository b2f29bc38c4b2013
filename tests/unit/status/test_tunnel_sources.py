"""The tunnels' source addresses in `bgplb status`, `bgplb history` and on the page."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from fsm.records import AgentRecord
from fsm.records.telemetry import SourceChange, SourcesReport, TunnelsReport
from orchestrator.cli.main import app
from orchestrator.status.page import HistoryCache
from tests.support.cli.fakes import KEYS, FakeSite
from tests.support.cli.stored_site import status
from tests.unit.status.telemetry_rows import TUNNEL, TUNNELS_KEY, rows

MAIN, BACKUP, START_MS = "198.51.100.2", "203.0.113.77", 1_900_000_000_000


def history(site: FakeSite, *arguments: str) -> str:
    result = CliRunner().invoke(app, ["history", *arguments], obj=site.environment)
    assert result.exit_code == 0, result.output
    return result.stdout


def outage(gateway: str, at_ms: int) -> tuple[SourceChange, ...]:
    return SourceChange(gateway, at_ms, MAIN, BACKUP), SourceChange(gateway, at_ms + 50_000, BACKUP, MAIN, True)


def test_status_has_the_source_of_each_working_tunnel(cli_site: FakeSite, capsys: pytest.CaptureFixture[str]) -> None:
    cli_site.put(TUNNELS_KEY, TunnelsReport({"gw-a": replace(TUNNEL, source=BACKUP)}))
    tunnels = (found := status(cli_site))["edges"][0]["tunnels"]
    assert tunnels["gw-a"]["source"] == BACKUP and "source" not in tunnels["gw-b"]
    assert [row.split()[-1] for row in rows(found, capsys)[:3]] == ["SOURCE", BACKUP, "?"]
    cli_site.put(TUNNELS_KEY, TunnelsReport({"gw-a": replace(TUNNEL, source="\x1b[2J")}))
    assert "is not an IP prefix" in status(cli_site)["problems"][0]


def test_history_has_one_row_for_all_tunnels_behind_a_router(cli_site: FakeSite) -> None:
    cli_site.put(KEYS.agent("edge", "edge-2"), AgentRecord("edge-2", "edge", "i", "1"))
    for edge in ("edge-1", "edge-2"):
        changes = (*outage("gw-a", START_MS), *outage("gw-b", START_MS + 9000))
        cli_site.put(KEYS.sources(edge), SourcesReport(changes))
    whys = [f"gw-a, gw-b: {MAIN} -> {BACKUP}", f"gw-a, gw-b: {BACKUP} -> {MAIN}, the line that the router prefers"]
    lines = [line for line in history(cli_site).splitlines() if BACKUP in line]
    assert all(line.rstrip().endswith(why) for line, why in zip(lines, whys, strict=True))
    assert [row["why"] for row in HistoryCache(KEYS).events(cli_site.server.items, (), START_MS)][-2:] == whys
    listed = json.loads(history(cli_site, "-o", "json"))["source_changes"]
    first = {"at": "2030-03-17T17:46:40.000Z", "edge": "edge-1", "gateway": "gw-a", "from": MAIN, "to": BACKUP}
    assert len(listed) == 8 and listed[0] == first | {"followed": False}


def test_a_flapping_line_does_not_crowd_out_the_moves(cli_site: FakeSite) -> None:
    before = history(cli_site)
    changes = tuple(each for n in range(10) for each in outage("gw-a", START_MS + n * 60_000))
    cli_site.put(KEYS.sources("edge-1"), SourcesReport(changes))
    assert history(cli_site).count(BACKUP) == 5
    assert len(history(cli_site).splitlines()) == len(before.splitlines()) + 5
