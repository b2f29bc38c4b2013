"""A named backend is followed to its new address without a move."""

import subprocess
import sys

import pytest

from tests.sim.batches import REPOSITORY


@pytest.mark.chaos
@pytest.mark.parametrize("seed", [1, 2, 12])
def test_address_changes_and_dns_outages_move_no_pool(tmp_path, seed):
    command = [sys.executable, "-m", "tests.sim.names", str(tmp_path), str(seed), "8"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.partition("Exception ignored")[0]
