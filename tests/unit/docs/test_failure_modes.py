"""The failure modes table names every scenario of the library, and no other."""

import re

from tests.support.repository.pages import REPOSITORY

LIBRARY = REPOSITORY / "deploy" / "lab" / "scenarios"


def test_failure_modes_page_lists_every_lab_scenario_and_a_test_for_each_failure() -> None:
    text = (REPOSITORY / "docs/design/failure-modes.md").read_text(encoding="utf-8")
    rows = [line.split("|")[1:-1] for line in text.splitlines() if re.match(r"\| (?!\*\*)", line)][2:]
    played = [re.findall(r"`([^`]+)`", row[-1]) for row in rows]
    assert all(played), "a row names no test"
    named = {name for row in played for name in row if re.fullmatch(r"[a-z]+(-[a-z]+)+", name)}
    assert named == {path.stem for path in LIBRARY.glob("*.yaml")}
