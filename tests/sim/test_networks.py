"""On virtual time: latency, congestion and shared outages move no pool, and real failures move it exactly once."""

import pytest

from tests.sim.batches import run
from tests.sim.networks import CASES, RTTS_MS

CASES_IN_CI = {"saturated", "blips", "power cut under load"}


@pytest.mark.many
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=() if case in CASES_IN_CI else pytest.mark.chaos) for case in CASES]
)
def test_pool_moves_only_on_owner_failure_under_each_simulated_network_condition(case):
    answer = run("--network", case, "--seeds", str(len(RTTS_MS)))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{len(RTTS_MS)} seeds, findings {{}}" in answer.stdout
