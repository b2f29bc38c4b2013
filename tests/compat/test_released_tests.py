"""Tests of an earlier release pass, unchanged, against the current code."""

import subprocess
import sys
from pathlib import Path

from tests.compat.releases import unpack


def test_kind_registered_as_in_release_0_2_0_still_works(tmp_path: Path) -> None:
    """Only that release's tests and pytest settings are unpacked, so the product packages are the current ones."""
    unpack("0.2.0", tmp_path, "tests", "pyproject.toml")
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}/tmp", "tests/leader/test_kinds.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert " passed" in result.stdout and " skipped" not in result.stdout, result.stdout
