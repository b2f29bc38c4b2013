"""The whole system on virtual time: under random faults, S1 to S5 hold at each step and the site converges."""

import pytest

from tests.sim.batches import BATCH_SIZE, BATCHES, batch, run
from tests.sim.row_coverage import ROWS

SEEDS_IN_CI = 50
"""`make test-system` runs these, and `make chaos` the others."""
MIN_COVERAGE = 0.9
"""The share of the pool's transitions that the seeds must cover. Some are reached by one seed only, and any change to
the product alters every run. No seed reaches PlanSuperseded in Withdrawn, PeerUpdated or StandbyAdvertising."""


def test_a_few_simulation_seeds_keep_invariants_and_converge() -> None:
    answer = run("--seeds", "2")
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert "2 seeds, findings {}" in answer.stdout


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "first", [pytest.param(first, marks=pytest.mark.chaos if first >= SEEDS_IN_CI else ()) for first in BATCHES]
)
def test_simulation_keeps_invariants_and_converges_under_random_faults(
    first: int, tmp_path_factory: pytest.TempPathFactory
) -> None:
    found = batch(first, tmp_path_factory)
    assert found.code == 0, found.said
    assert f"{BATCH_SIZE} seeds, findings {{}}" in found.said


@pytest.mark.chaos
@pytest.mark.timeout(3600)
def test_simulation_covers_most_pool_transitions(tmp_path_factory: pytest.TempPathFactory) -> None:
    met = {(source, event, dest) for first in BATCHES for source, event, dest, _ in batch(first, tmp_path_factory).rows}
    assert len(met) >= MIN_COVERAGE * len(ROWS), f"{len(met)} of {len(ROWS)}; not met: {sorted(ROWS - met)}"


@pytest.mark.many
def test_simulation_is_deterministic_for_a_seed() -> None:
    first, second = run("--seed", "4"), run("--seed", "4")
    assert first.stdout.count("transition") > 5
    assert first.stdout == second.stdout
