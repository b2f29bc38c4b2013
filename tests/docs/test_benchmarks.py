"""`make measure` takes exactly the measurements that the benchmarks page names."""

import re

from tests.docs.pages import read_page
from tests.measure import MEASUREMENTS


def test_benchmarks_page_and_make_measure_name_the_same_measurements() -> None:
    text = read_page("docs/benchmarks.md").text
    last_cells = re.findall(r"\| `([\w-]+)` \|$", text, re.MULTILINE)
    assert {*last_cells, *re.findall(r"NAMES=([\w-]+)", text)} == set(MEASUREMENTS)
