"""From an agent's counts to the status, the history and `bgplb clients`."""

import json
from dataclasses import replace

from typer.testing import CliRunner

from dataplane.conntrack.census import Census
from fsm.budgets import OTHERS, Entries, Holder, Plan
from fsm.records.clients import MAX_STORED, Client, ClientsReport, PoolClients
from orchestrator.cli import clients
from orchestrator.cli.main import app
from orchestrator.leader.overloads import save_overloads
from orchestrator.monitor.clients.reporting import ClientReports
from orchestrator.status import view
from orchestrator.status.clients import overload_stories
from tests.support.leader.model import KEYS
from tests.unit.leader.recording_world import RecordingWorld

BUSY, SCANNER, KEY = "198.51.100.1", "2001:db8:7::/64", KEYS.clients("edge", "edge-1")


def status(site):
    return view.status(site.server.items, KEYS, site.replica.cache, now_s=site.clock.now(), revision=1, age_ms=0)


async def test_a_flood_stays_in_the_history_after_its_report_and_many_limit_periods():
    site = RecordingWorld("gw-a", "gw-b")
    await site.run(2)
    reports = ClientReports(site.clock, site.wall_ms)
    for hours in range(MAX_STORED + 5):
        if hours:
            reports.over_limit("web", [SCANNER], 1)
        else:
            reports.over_budget(Holder("web", BUSY), 30)
            reports.over_budget(Holder("web", BUSY), 12)
        site.put(KEY, ClientsReport(overloads=(replace(reports.overloads[-1], host="another"),)))
        await save_overloads(site.recorder)
        site.step_ms += 3_600_000
    before = site.server.items[KEYS.overloads]
    await save_overloads(site.recorder)
    assert site.server.items[KEYS.overloads] == before
    rows = overload_stories(site.dump()["overloads"])
    assert rows[0]["why"] == f"{BUSY} nearly filled the conntrack table of edge-1; attempts refused: 42"
    assert len(rows) == 1 + MAX_STORED


async def test_the_busiest_and_the_refused_clients_are_shown_and_a_bad_report_is_not(monkeypatch):
    site = RecordingWorld("gw-a", "gw-b")
    await site.run(2)
    monkeypatch.setattr(clients, "fetch_status", lambda *_: status(site))
    reports = ClientReports(site.clock, site.wall_ms)
    entries = Entries(7, 1, 30)
    reports.counted(Census(0, {Holder("web", OTHERS): entries}, {"web": {BUSY: entries}}, {"web": 1}), Plan(), ["web"])
    reports.over_limit("web", [SCANNER], 3)
    site.put(KEY, reports.report())
    rows = [line.split() for line in CliRunner().invoke(app, ["clients"]).stdout.splitlines()[1:]]
    assert rows == [["web", BUSY, "8", "30", "no", "edge-1"], ["web", SCANNER, "0", "0", "yes", "edge-1"]]
    assert json.loads(CliRunner().invoke(app, ["clients", "-o", "json"]).stdout)["clients"][0]["closed"] == 30
    assert SCANNER in status(site)["notes"][-1] and SCANNER not in str(status(site).get("problems"))

    site.put(KEY, ClientsReport({"web": PoolClients(1, 1, (Client("\x1b[2J", 1, 0),))}))
    assert "is not an IP prefix" in str(status(site)["problems"])
    assert CliRunner().invoke(app, ["clients"]).exit_code == 5
