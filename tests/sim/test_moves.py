"""On virtual time: every cause of a planned move is taken, and no two of them undo each other."""

import pytest

from fsm.pool.move_causes import CAUSES
from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize("turn", [pytest.param(0, marks=pytest.mark.slow), pytest.param(1, marks=pytest.mark.chaos)])
def test_every_cause_moves_a_pool_and_all_pools_come_to_rest(turn):
    """Each seed provokes the next row of the table, and fails if that has no story or is not taken."""
    answer = run("--causes", "--first", str(turn * len(CAUSES)), "--seeds", str(len(CAUSES)))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{len(CAUSES)} seeds, findings {{}}" in answer.stdout
