"""`bgplb history check`: what holds is counted, what does not has a line, and what is no history is refused."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.cli.conftest import Run
from tests.cli.fakes import POOL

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
    assert (nobody.exit_code, nobody.stderr) == (4, "bgplb: pool 'other' has not moved yet\n")
