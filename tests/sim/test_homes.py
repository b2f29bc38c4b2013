"""On virtual time: a pool stays in its house through cuts, reboots, a stopped etcd and a restore."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 3, marks=pytest.mark.slow), pytest.param(3, 12, marks=pytest.mark.chaos)]
)
def test_a_pool_stays_in_its_house(first, seeds):
    answer = run("--homes", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout
