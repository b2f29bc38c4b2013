"""`bgplb history check` counts valid entries, prints each violation, and rejects input that is not a history."""

import json
from pathlib import Path
from typing import Any

import pytest

from fsm.health.uptime import DAY_MS
from fsm.records import PoolRecord
from fsm.records.outages import Checkpoint, Gaps, Outage, Uptime
from orchestrator.notify.changes import Snapshot, observe
from orchestrator.notify.events import change_event, message
from orchestrator.status.page import HistoryCache
from orchestrator.status.records import Reader
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.support.cli.fakes import KEYS, NOON_MS, POOL, FakeSite
from tests.support.cli.fixtures import Run
from tests.support.cli.stored_site import put_pool

CHECK = ("history", "check")


def dumped(bgplb: Run) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(bgplb("fsm", "dump", "--history", "200", "-o", "json").stdout)
    return found


def test_history_check_finds_no_violation_in_a_valid_store(bgplb: Run) -> None:
    result = bgplb(*CHECK, "--live")
    assert (result.exit_code, result.stdout) == (0, "machines 1, transitions 7, violations 0\n")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"epoch": 1}, "S2: pool external-ip-pool-1: transition 4 has epoch 1 after"),
        ({"owner": "gw-z"}, "S2: epoch"),
        ({"event": "HoldRequested"}, "HoldRequested leads from"),
        ({"from": "Idle"}, "begins in Idle, the one before it ended in"),
        ({"seq": 2}, "transition 2 follows 3"),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else "",
)
def test_history_check_reports_each_violated_rule(
    bgplb: Run, tmp_path: Path, change: dict[str, object], said: str
) -> None:
    dump = dumped(bgplb)
    dump["machines"][0]["history"][3].update(change)
    file = tmp_path / "case.json"
    file.write_text(json.dumps(dump))
    result = bgplb(*CHECK, str(file))
    assert result.exit_code == 1
    assert said in result.stdout
    assert json.loads(bgplb(*CHECK, str(file), "-o", "json").stdout)["violations"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{", "is no JSON"),
        ("[" * 100_000, "is no JSON"),
        ("{}", "machines: missing: must be a list of machines"),
        (
            '{"machines": [{"type": "pool", "name": "web", "history": [{"seq": -1}]}]}',
            "machines[0].history[0].seq: value '-1': must be a whole",
        ),
    ],
)
def test_history_check_rejects_a_file_that_is_not_a_dump(bgplb: Run, tmp_path: Path, text: str, said: str) -> None:
    file = tmp_path / "case.json"
    file.write_text(text)
    result = bgplb(*CHECK, str(file))
    assert result.exit_code == 3
    assert result.stderr.startswith(f"bgplb: {file}: ")
    assert said in result.stderr


def test_history_check_requires_exactly_one_source(bgplb: Run, tmp_path: Path) -> None:
    assert bgplb(*CHECK).exit_code == 2
    assert bgplb(*CHECK, "--live", str(tmp_path)).exit_code == 2
    missing = bgplb(*CHECK, str(tmp_path / "none"))
    assert (missing.exit_code, missing.stderr.count("\n")) == (3, 1)


def test_history_lists_events_and_explains_the_last_move(bgplb: Run) -> None:
    found = json.loads(bgplb("history", "-o", "json").stdout)["stories"]
    (last,) = [story for story in found if story["moved"]]
    assert (last["machine"], last["what"], round(last["outage_ms"])) == (POOL, "gw-b -> gw-a", 151)
    assert "seen by edge-1" in last["why"]
    shown = bgplb("history")
    assert shown.exit_code == 0
    assert "gw-b -> gw-a" in shown.stdout.splitlines()[-1]
    assert "about 151 ms" in shown.stdout
    output = bgplb("history", "explain", POOL).stdout.splitlines()
    assert output[0].startswith(f"{POOL} moved from gw-b to gw-a on 20")
    assert output[1] == "Clients got no replies for about 151 ms."
    assert "detect 120.0 ms" in output[3]
    assert output[4] == "Now    OK: 1 of 1 pools served. If gw-a fails, gw-b takes over."
    nobody = bgplb("history", "explain", "other")
    assert (nobody.exit_code, nobody.stderr) == (
        4,
        "bgplb: there is no pool 'other'; known pools: external-ip-pool-1\n",
    )


def test_history_and_page_show_outages_and_availability(bgplb: Run, cli_site: FakeSite) -> None:
    now_ms = NOON_MS + 1_000_000
    uplink = Outage("SharedFault", "no gateway answers", now_ms - 50_000, now_ms - 18_000, 32_000)
    pause = Outage("NotObserved", "paused", NOON_MS + 100_000, NOON_MS + 300_000, 200_000, observed=False)
    put_pool(cli_site, uptime=Uptime(NOON_MS, {now_ms // DAY_MS: 32_000}, count=1, last_ms=32_000))
    stored = {KEYS.history("outage", POOL, 0): uplink, KEYS.gaps: Gaps((pause,)), KEYS.checkpoint: Checkpoint(now_ms)}
    cli_site.server.commit([Put(key, encode(value)) for key, value in stored.items()])
    text = " ".join(bgplb("history").stdout.split())
    assert f"{POOL} 96 % 32 s 3 min 20 s" in text and "all not observed - paused (until 17:51:40)" in text
    assert text.endswith(f"18:02:30 {POOL} outage about 32 s no gateway answers (until 18:03:02)")
    assert f"{POOL} was not served for about 32 s" in bgplb("history", "explain").stdout
    assert bgplb("history", "explain", "other").exit_code == 4

    found, items, page = json.loads(bgplb("history", "-o", "json").stdout), cli_site.server.items, HistoryCache(KEYS)
    records = Reader(items, KEYS).all(KEYS.machines_prefix, PoolRecord).values()
    assert page.events(items, records, now_ms) == found["stories"]
    assert page.availability(items, records, now_ms) == found["availability"]

    status, before = json.loads(bgplb("status", "-o", "json").stdout), Snapshot("OUTAGE", unserved=(POOL,))
    recovery = message(change_event(observe(status, before, now_ms), before, "id", "orch-1", 0))
    assert recovery["title"] == f"bgplb OK: {POOL} is served again after 32 s"


def listing(bgplb: Run, *words: str) -> dict[str, Any]:
    return dict(json.loads(bgplb("history", *words, "-o", "json").stdout))


def test_history_of_one_pool_leaves_out_the_others(bgplb: Run, cli_site: FakeSite) -> None:
    cli_site.put(KEYS.machine("pool", "quiet"), PoolRecord("quiet", "Pending"))
    assert listing(bgplb, POOL)["stories"] == listing(bgplb)["stories"] != []
    assert listing(bgplb, "-n", "5", "quiet")["stories"] == []
    for unknown in ("nonsense", f"{POOL}.3"):
        assert bgplb("history", unknown).exit_code == 4
    assert bgplb("history", POOL, "explain").exit_code == 2
    assert bgplb("history", POOL, "--policy", "a/b").exit_code == 2


@pytest.mark.parametrize(
    ("since", "is_listed"),
    [
        ("1h", True),
        ("2030-03-17", True),
        ("2030-03-17 17:46:40", True),
        ("2030-03-17T18:46+01:00", True),
        ("2030-03-17 17:47", False),
        ("2030-03-17T16:47-01:00", False),
    ],
)
def test_since_takes_a_duration_or_a_time(bgplb: Run, since: str, is_listed: bool) -> None:
    assert bool(listing(bgplb, "--since", since)["stories"]) == is_listed


def test_since_keeps_a_period_that_began_earlier(bgplb: Run, cli_site: FakeSite) -> None:
    periods = [Outage("NotObserved", "", NOON_MS - 9 * DAY_MS, NOON_MS - days * DAY_MS, DAY_MS) for days in (8, 2)]
    cli_site.put(KEYS.gaps, Gaps(tuple(periods)))
    assert [len(listing(bgplb, POOL, "--since", since)["outages"]) for since in ("1d", "3d", "10d")] == [0, 1, 2]


@pytest.mark.parametrize("since", ["", "7", "1w", "yesterday", "01/02/2030", "0001-01-01T00:00+01:00", "99999d"])
def test_since_rejects_anything_else(bgplb: Run, since: str) -> None:
    result = bgplb("history", "--since", since)
    assert (result.exit_code, f"--since {since!r}" in result.stderr) == (3, True)
