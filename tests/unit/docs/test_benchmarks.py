"""The benchmarks page agrees with `make measure` and with the README."""

import re

from tests.support.benchmarks.measure import MEASUREMENTS
from tests.support.repository.pages import read_page


def test_benchmarks_page_and_make_measure_name_the_same_measurements() -> None:
    text = read_page("docs/reference/benchmarks.md").text
    last_cells = re.findall(r"\| `([\w-]+)` \|$", text, re.MULTILINE)
    assert {*last_cells, *re.findall(r"NAMES=([\w-]+)", text)} == set(MEASUREMENTS)


def test_the_readme_repeats_figures_of_the_benchmarks_page() -> None:
    def figures(text: str) -> set[str]:
        return set(re.findall(r"\d+(?:[.,]\d+)*", text))

    headlines = figures(read_page("README.md").section("Performance").text)
    assert headlines and headlines <= figures(read_page("docs/reference/benchmarks.md").text)
