"""On virtual time: pauses of the server and faults of all gateways move nothing, and the owner's own faults do."""

import pytest

from tests.sim.batches import run
from tests.sim.idle import FIRST_SERVERS_SEED, FIRST_UNHEALTHY_SEED


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 6, marks=pytest.mark.slow), pytest.param(6, 30, marks=pytest.mark.chaos)]
)
def test_a_pool_moves_only_if_that_helps(first, seeds):
    answer = run("--shared-faults", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert f"{seeds} seeds, findings {{}}" in answer.stdout


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 2, marks=pytest.mark.slow), pytest.param(2, 10, marks=pytest.mark.chaos)]
)
def test_an_idle_site_wakes_up_for_every_fault(first, seeds):
    answer = run("--idle", "--first", str(first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 1, marks=pytest.mark.slow), pytest.param(1, 5, marks=pytest.mark.chaos)]
)
def test_an_idle_site_with_several_servers_fails_over_in_time_and_only_if_needed(first, seeds):
    answer = run("--idle", "--first", str(FIRST_SERVERS_SEED + first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr


@pytest.mark.many
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("first", "seeds"), [pytest.param(0, 2, marks=pytest.mark.slow), pytest.param(2, 6, marks=pytest.mark.chaos)]
)
def test_a_site_with_a_lasting_fault_becomes_idle_and_handles_the_next_in_time(first, seeds):
    answer = run("--idle", "--first", str(FIRST_UNHEALTHY_SEED + first), "--seeds", str(seeds))
    assert answer.returncode == 0, answer.stdout + answer.stderr
