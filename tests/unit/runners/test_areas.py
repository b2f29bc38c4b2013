"""No slow test is forgotten: each is in one area, and every entry of the tables selects tests."""

import re
import subprocess
import sys

import pytest

from tests.support.repository.sources import REPOSITORY
from tests.support.runners.affected import covered
from tests.support.runners.tiers import AREAS, SMOKE

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


def collect(*options):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *options, "tests"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    return {line for line in done.stdout.splitlines() if line.startswith("tests/") and "::" in line}


def unused(entries, tests):
    return [entry for entry in entries if not any(test.startswith(entry) for test in tests)]


@pytest.fixture(scope="module")
def slow_tests():
    return collect("-m", "system or chaos or benchmark")


def test_each_slow_test_is_in_exactly_one_area(slow_tests):
    areas = {test: [name for name, entries in AREAS.items() if test.startswith(entries)] for test in slow_tests}
    assert {test: names for test, names in areas.items() if len(names) != 1} == {}, (
        "see AREAS in tests/support/runners/tiers.py"
    )
    assert unused([entry for entries in AREAS.values() for entry in entries], slow_tests) == []


def test_area_option_selects_exactly_the_areas_tests(slow_tests):
    expected = {test for test in slow_tests if test.startswith(AREAS["upgrades"])}
    assert collect("-m", "system or chaos or benchmark", "--area=upgrades") == expected


def test_every_smoke_entry_selects_a_test():
    assert unused(SMOKE, collect("-m", "smoke")) == []


@pytest.mark.quick
def test_manual_lists_every_area_and_covers_every_source_folder():
    assert list(covered()) == list(AREAS)
    folders = {path for paths in covered().values() for path in paths if re.fullmatch(r"[\w/]+", path)}
    assert [folder for folder in folders if not (REPOSITORY / folder).is_dir()] == []
    packages = {f"orchestrator/{path.parent.name}" for path in REPOSITORY.glob("orchestrator/*/__init__.py")}
    assert (packages | {"fsm", "dataplane", "birdctl"}) - folders == set()
