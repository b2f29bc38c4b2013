"""Which gateway holds a pool's session addresses, given what the leader, the edge and the LAN say."""

import pytest

from orchestrator.agents.node.session_claim import HOLD_DOWN_S, Claim


def gateway(owner, notices=True):
    """In epoch 5 since time 0; the last notice came at time 100."""
    claim = Claim()
    claim.assign(5, owner, 0)
    for now in (0.1, 100) if notices else ():
        claim.on_notice(5, owner, now)
    return claim


@pytest.mark.parametrize("owner", [True, False])
def test_ownership_notice_from_the_edge_moves_session_addresses_without_a_leader(owner):
    claim = gateway(owner)
    claim.on_notice(6, not owner, 100.1)
    claim.on_notice(5, owner, 100.2)  # reordered
    assert claim.holds(100.2) == claim.holds(900) == (not owner)


@pytest.mark.parametrize("owner", [True, False])
def test_session_address_assignment_is_deferred_until_the_edges_ownership_notices_stop(owner):
    claim = gateway(owner)
    claim.assign(6, not owner, 100.1)
    assert (claim.holds(100.1), claim.holds(102)) == (owner, not owner)


@pytest.mark.parametrize("notices", [True, False])
def test_isolated_owner_releases_session_addresses_while_a_peer_announces_them(notices):
    claim = gateway(True, notices)
    claim.isolate(101.5)
    for now in range(102, 120):
        assert not claim.holds(now)
        claim.on_conflict(now)
    assert claim.holds(119.1 + HOLD_DOWN_S)


def test_owner_yields_contested_session_addresses_until_the_edge_confirms_it():
    claim = gateway(True)
    claim.on_conflict(100.1)
    assert not claim.holds(100.1)
    claim.on_notice(5, True, 100.25)
    assert claim.holds(100.25)


def test_new_owner_keeps_its_session_address_despite_a_conflict_just_after_takeover():
    claim = gateway(False, notices=False)
    claim.assign(6, True, 100)
    claim.on_conflict(100.01)
    assert claim.holds(100.01)


@pytest.mark.parametrize("restart", [True, False], ids=["agent restart", "boot"])
def test_first_session_address_assignment_applies_at_once_only_after_a_restart(restart):
    claim = Claim()
    if restart:
        claim.adopt()
    assert claim.holds(0) == restart
    claim.assign(5, True, 1)
    assert (claim.holds(1), claim.holds(1.1 + HOLD_DOWN_S)) == (restart, True)
