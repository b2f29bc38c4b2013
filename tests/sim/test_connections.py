"""On virtual time: open connections survive planned moves, and restarts of agents and leaders during those."""

import pytest

from tests.sim.batches import run
from tests.sim.connections import FIRST_STALL_SEED


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"),
    [
        pytest.param(0, 3, marks=pytest.mark.slow),
        pytest.param(3, 37, marks=pytest.mark.chaos),
        pytest.param(FIRST_STALL_SEED, 1, marks=pytest.mark.slow),
        *(pytest.param(FIRST_STALL_SEED + first, 3, marks=pytest.mark.chaos) for first in range(1, 17, 3)),
    ],
)
def test_former_owners_answer_only_their_own_connections_and_lose_none(first, seeds):
    answer = run("--connections", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout
