"""On virtual time: active-active pools keep the invariants under random faults and changes of `spread`."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 16, marks=pytest.mark.slow), pytest.param(16, 44, marks=pytest.mark.chaos)]
)
def test_shards_keep_the_invariants_and_end_up_even(first, seeds):
    answer = run("--shards", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout
