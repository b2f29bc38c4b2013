"""On virtual time: a site with several servers serves, fails over and can be changed while one is gone."""

import subprocess
import sys

import pytest

from tests.sim.batches import REPOSITORY
from tests.sim.servers import STORIES


@pytest.mark.many
@pytest.mark.slow
@pytest.mark.parametrize("story", [story.__name__ for story in STORIES])
def test_a_site_with_several_servers_makes_no_needless_move(tmp_path, story):
    command = [sys.executable, "-m", "tests.sim.servers", str(tmp_path), story]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.partition("Exception ignored")[0]


@pytest.mark.many
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("servers", ["2", "3"])
def test_dns_and_messages_follow_the_servers_states(tmp_path, servers):
    command = [sys.executable, "-m", "tests.sim.server_states", str(tmp_path), servers, "1"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.partition("Exception ignored")[0]
