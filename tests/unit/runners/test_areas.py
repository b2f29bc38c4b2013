"""No slow test is forgotten: each is in an area, and the manual says what each area covers."""

import subprocess
import sys

import pytest

from tests.conftest import ONLY_MARKED
from tests.support.repository.sources import REPOSITORY
from tests.support.runners.affected import areas, covered


def collect(selection):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", selection, "tests"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr
    return {line for line in done.stdout.splitlines() if line.startswith("tests/") and "::" in line}


def test_each_test_file_is_in_an_area():
    folders = tuple(f"{area}/" for area in areas())
    files = [str(path.relative_to(REPOSITORY / "tests")) for path in REPOSITORY.glob("tests/**/test_*.py")]
    assert [file for file in files if not file.startswith(folders)] == []


@pytest.mark.slow
@pytest.mark.smoke
def test_the_smoke_run_misses_no_test_by_reading_only_some_files():
    assert "smoke and system" in ONLY_MARKED
    assert collect("smoke and system") == collect("system and smoke") != set()


def test_manual_lists_every_area_and_covers_every_source_folder():
    assert sorted(covered()) == sorted(areas())
    paths = set().union(*covered().values())
    assert [path for path in paths if not (REPOSITORY / path).exists()] == []
    packages = {f"orchestrator/{path.parent.name}" for path in REPOSITORY.glob("orchestrator/*/__init__.py")}
    assert (packages | {"fsm", "dataplane", "birdctl"}) - paths == set()
