"""A pool with a backup backend, through each story and random changes."""

import pytest

from tests.sim.backends import STORIES
from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize("turn", [pytest.param(0, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.chaos)])
def test_clients_get_the_best_backend_without_a_needless_move(turn):
    answer = run("--backends", "--first", str(turn * len(STORIES)), "--seeds", str(len(STORIES)))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{len(STORIES)} seeds, findings {{}}" in answer.stdout
