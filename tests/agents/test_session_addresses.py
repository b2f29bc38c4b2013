"""Which gateway holds a pool's session addresses, given what the leader, the edge and the LAN say."""

import pytest

from orchestrator.agents.node.session_claim import HOLD_DOWN_S, Claim


def gateway(owner, notices=True):
    """In epoch 5 since time 0; the last notice came at time 100."""
    claim = Claim()
    claim.assign(5, owner, 0)
    for now in (0.1, 100) if notices else ():
        claim.notice(5, owner, now)
    return claim


@pytest.mark.parametrize("owner", [True, False])
def test_the_edge_moves_the_addresses_without_a_leader_and_they_stay_when_its_agent_dies(owner):
    claim = gateway(owner)
    claim.notice(6, not owner, 100.1)
    claim.notice(5, owner, 100.2)  # reordered
    assert claim.holds(100.2) == claim.holds(900) == (not owner)


@pytest.mark.parametrize("owner", [True, False])
def test_a_new_assignment_waits_for_the_edge_unless_its_notices_have_stopped(owner):
    claim = gateway(owner)
    claim.assign(6, not owner, 100.1)
    assert (claim.holds(100.1), claim.holds(102)) == (owner, not owner)


@pytest.mark.parametrize("notices", [True, False])
def test_an_isolated_owner_lets_go_and_stays_away_while_another_gateway_announces(notices):
    claim = gateway(True, notices)
    claim.isolate(101.5)
    for now in range(102, 120):
        assert not claim.holds(now)
        claim.contest(now)
    assert claim.holds(119.1 + HOLD_DOWN_S)


def test_an_owner_yields_to_an_announcement_until_the_edge_confirms_it():
    claim = gateway(True)
    claim.contest(100.1)
    assert not claim.holds(100.1)
    claim.notice(5, True, 100.25)
    assert claim.holds(100.25)


def test_the_former_owners_last_announcement_does_not_fence_the_new_one():
    claim = gateway(False, notices=False)
    claim.assign(6, True, 100)
    claim.contest(100.01)
    assert claim.holds(100.01)


@pytest.mark.parametrize("restart", [True, False], ids=["agent restart", "boot"])
def test_the_first_assignment_is_trusted_at_once_only_if_the_addresses_are_still_there(restart):
    claim = Claim()
    if restart:
        claim.adopt()
    assert claim.holds(0) == restart
    claim.assign(5, True, 1)
    assert (claim.holds(1), claim.holds(1.1 + HOLD_DOWN_S)) == (restart, True)
