"""Egress on virtual time: S1 to S8 hold under random faults, and routes and policy states converge afterwards."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"),
    [(0, 12), (9000, 18), pytest.param(12, 48, marks=pytest.mark.chaos)],
)
def test_egress_survives_random_faults(first: int, seeds: int) -> None:
    result = run("--egress", "--first", str(first), "--seeds", str(seeds))
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{seeds} seeds, findings {{}}" in result.stdout
