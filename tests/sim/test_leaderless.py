"""On virtual time: every edge leaves a dead owner without a leader, also after a restart, and leaves no live one."""

import pytest

from tests.sim.batches import run


@pytest.mark.many
@pytest.mark.chaos
@pytest.mark.timeout(900)
def test_edges_fail_over_without_a_leader():
    answer = run("--leaderless", "--seeds", "24")
    assert answer.returncode == 0, answer.stdout + answer.stderr
    assert "24 seeds, findings {}" in answer.stdout
