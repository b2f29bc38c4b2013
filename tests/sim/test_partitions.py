"""On virtual time: pools with several edges survive asymmetric partitions, with and without a control plane."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 12, marks=pytest.mark.slow), pytest.param(12, 48, marks=pytest.mark.chaos)]
)
def test_edges_converge_after_asymmetric_partitions(first, seeds):
    answer = run("--partitions", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout
