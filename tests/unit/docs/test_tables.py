"""Tables on pages are whole: a row with more or fewer cells than the heading is shown broken, or not at all."""

import itertools
import re

from tests.support.repository.pages import pages

RULE = re.compile(r"\|[ :|-]+\|")
CELLS = re.compile(r"(?<!\\)\|")


def broken(text: str) -> list[str]:
    """Lines of tables that do not fit their heading."""
    found, columns = list[str](), 0
    lines = [*text.splitlines(), ""]
    for line, below in itertools.pairwise(lines):
        if not line.startswith("|"):
            columns = 0
            continue
        cells = len(CELLS.findall(line)) - 1
        if not columns:
            columns = cells if RULE.fullmatch(below) else -1
        if cells != columns or not line.endswith("|"):
            found.append(line)
    return found


def test_docs_table_rows_have_as_many_cells_as_their_header() -> None:
    assert {page.name: lines for page in pages() if (lines := broken(page.prose))} == {}


def test_docs_check_detects_malformed_table_rows() -> None:
    good = "| a | b |\n| --- | --- |\n| 1 | 2 |\n"
    assert broken(good) == []
    assert broken(good + "| 3 | 4 | | 5 | 6 |\n") == ["| 3 | 4 | | 5 | 6 |"]
    assert broken(good + "| 3 | cut\n  off |\n") == ["| 3 | cut"]
    assert broken("| a | b | | --- | --- | | 1 | 2 |\n") == ["| a | b | | --- | --- | | 1 | 2 |"]
