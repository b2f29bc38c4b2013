"""A revoked gateway loses its tunnel although it keeps running and still owns a pool."""

import subprocess
import sys

from tests.sim.batches import REPOSITORY


def test_forced_gateway_removal_cuts_off_the_pool_owner(tmp_path):
    command = [sys.executable, "-m", "tests.sim.removal", str(tmp_path)]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.partition("Exception ignored")[0]
