"""A restart of a gateway's agent moves no pool, and delays no failover."""

import subprocess
import sys

import pytest

from tests.sim.batches import REPOSITORY


@pytest.mark.slow
def test_slow_restarts_move_no_pool(tmp_path):
    command = [sys.executable, "-m", "tests.sim.restarts", str(tmp_path), "1"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.partition("Exception ignored")[0]
