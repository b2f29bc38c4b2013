"""Which gateway holds a pool's session addresses, given what the leader, the edge and the LAN say."""

import pytest

from orchestrator.gateway.session_claim import HOLD_DOWN_S, REPLY_MARGIN_S, AddressConflicts, Claim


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


def holders(claims, heard, start_s, seconds):
    """Return who holds in each quarter second. `heard` has each gateway's {edge: (epoch, owner)} of two edges."""
    found = []
    for now in (start_s + tick / 4 for tick in range(4 * seconds)):
        for name, notices in heard.items():
            for edge, (epoch, owner) in notices.items():
                claims[name].on_vote(edge, 2, epoch, owner == name, now)
        found.append("".join(name for name in heard if claims[name].holds(now)))
        for name in heard:
            if now.is_integer() and found[-1].replace(name, ""):
                claims[name].on_conflict(now)
    return found


OLD, NEW = (5, "a"), (6, "b")


@pytest.fixture
def claims():
    both = {"a": gateway(True), "b": gateway(False)}
    assert set(holders(both, {name: {1: OLD, 2: OLD} for name in both}, 100, 5)) == {"a"}
    return both


@pytest.mark.parametrize("at_a", [{1: OLD}, {1: OLD, 2: NEW}])
@pytest.mark.parametrize("at_b", [{2: NEW}, {1: OLD, 2: NEW}])
def test_session_addresses_stay_with_their_holder_while_edges_disagree(claims, at_a, at_b):
    assert set(holders(claims, {"a": at_a, "b": at_b}, 105, 20)) == {"a"}


def test_session_addresses_move_at_once_if_all_edges_agree(claims):
    assert set(holders(claims, {"b": {1: NEW, 2: NEW}}, 105, 5)) == {"b"}


def test_one_edge_moves_session_addresses_on_a_quiet_lan_and_a_stale_one_cannot_take_them_back(claims):
    assert holders(claims, {"b": {2: NEW}}, 105, 3) == [""] * 6 + ["b"] * 6
    claims["a"] = Claim()
    assert set(holders(claims, {"a": {1: OLD}, "b": {1: OLD, 2: NEW}}, 108, 20)) == {"b"}


def test_one_edge_moves_vacant_session_addresses_at_once_and_back_after_a_stall(claims):
    for name, claim in claims.items():
        claim.on_vote(2, 2, 5, name == "b", 105)
    assert claims["b"].awaits_vacancy(105) and not claims["b"].holds(105) and not claims["a"].awaits_vacancy(105)
    claims["b"].on_vacancy(105.01)
    assert claims["b"].holds(105.01)

    claims["a"].on_conflict(105.8)
    for name, claim in claims.items():
        claim.on_vote(2, 2, 5, name == "a", 105.9)
    assert not claims["a"].holds(105.9) and not claims["b"].holds(105.9)
    claims["a"].on_vacancy(105.91)
    assert claims["a"].holds(105.91)


def test_a_lasting_disagreement_of_the_edges_asks_for_no_vacancy(claims):
    holders(claims, {name: {1: OLD, 2: NEW} for name in claims}, 105, 2)
    claims["b"].on_vacancy(107)
    assert not claims["b"].awaits_vacancy(107) and not claims["b"].holds(107)


def test_a_holder_gets_twice_the_usual_time_to_answer_once_that_is_known():
    conflicts, address, peer = AddressConflicts(), "10.10.0.200", "10.10.0.12"
    assert conflicts.due([address], [peer], 0) == [peer, address] and conflicts.holder_timeout_s() is None
    conflicts.on_reply(peer, "mac", 0.001)
    conflicts.on_reply(address, "mac", 0.02)
    conflicts.on_reply(address, "mac", 0.1)  # to a later question
    conflicts.due([address], [peer], 5)
    conflicts.on_reply(peer, "mac", 5.15)
    assert conflicts.holder_timeout_s() == pytest.approx(0.04 + REPLY_MARGIN_S)
    assert (conflicts.is_vacant(address, 0.1), conflicts.is_vacant(address, 0.2)) == (False, True)


def test_the_leader_overrules_an_edge_that_lags_behind_it(claims):
    for name, claim in claims.items():
        claim.assign(6, name == "b", 105)
    assert set(holders(claims, {name: {1: OLD, 2: NEW} for name in claims}, 105, 5)) == {"b"}


def test_a_former_owner_holds_session_addresses_only_while_no_other_host_announces_them():
    claim = gateway(True)
    claim.as_former = True
    for now, expected in ((101, True), (102, False), (102.1 + HOLD_DOWN_S, True)):
        if not expected:
            claim.on_conflict(now)
        claim.on_notice(6, False, now)
        assert (claim.holds(now), claim.owns(now)) == (expected, False)
