"""Runs pytest on a test's own files."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.repository.sources import REPOSITORY


def run_pytest(folder, *options):
    """Run pytest in `folder`, with a cache of its own. Returns the output and the labelled lines that end it."""
    environment = os.environ | {"XDG_CACHE_HOME": str(folder / "cache"), "PYTHONPATH": str(REPOSITORY)}
    command = [sys.executable, "-m", "pytest", f"--basetemp={folder}/temporary", *options]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED), done.stdout + done.stderr
    return done.stdout, dict(re.findall(r"^(\w+): +(.*(?:\n +.*)*)", done.stdout.rpartition("\n\n")[2], re.MULTILINE))
