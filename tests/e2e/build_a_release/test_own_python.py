"""The quick tests pass on the Python that the packages ship, whose libraries are not those of `.venv`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.repository.sources import REPOSITORY

pytestmark = [pytest.mark.early("packages"), pytest.mark.root, pytest.mark.timeout(3600)]
QUICK = "not system and not chaos and not benchmark and not vm and not containers"


@pytest.fixture
def python(tmp_path_factory):
    """A virtual environment of that Python, with the locked libraries and this checkout."""
    folder = tmp_path_factory.mktemp("python")
    home, python = folder / "home", folder / "venv/bin/python"
    install = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps", "--no-compile")
    with outside_time_limit():
        for command in (
            (sys.executable, Path(__file__).with_name("own_python.py"), home),
            (home / "bin/python3", "-m", "venv", "--without-pip", folder / "venv"),
            (*install, "--require-hashes", "--only-binary=:all:", "--requirement=requirements.lock"),
            (*install, "--no-build-isolation", "--editable=."),
        ):
            subprocess.run(command, cwd=REPOSITORY, timeout=BUILD_TIMEOUT_S, check=True)
    return python


def test_the_quick_tests_pass(python):
    """The tests of the repository and its setup are left out, because those use the host's Python."""
    options = ["-q", "--tb=short", "-p", "tests.support.runners.evidence", "-n", "auto", "-m", QUICK]
    options += ["--ignore=tests/unit/style", "--ignore=tests/unit/setup", "--ignore=tests/unit/runners"]
    with subprocess.Popen([python, "-m", "pytest", *options], cwd=REPOSITORY) as run:
        try:
            assert run.wait() == 0, "the captured output names the failed tests"
        finally:
            run.terminate()  # unlike a kill, this lets it stop its servers
