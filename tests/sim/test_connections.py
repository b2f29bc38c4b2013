"""On virtual time: open connections survive planned moves, and restarts of agents and leaders during those."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 4, marks=pytest.mark.system), pytest.param(4, 36, marks=pytest.mark.chaos)]
)
def test_former_owners_answer_only_their_own_connections_and_lose_none(first, seeds):
    answer = run("--connections", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout
