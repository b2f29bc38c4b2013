"""Which new MAC addresses behind a backend's address are still the backend."""

from dataclasses import replace

import pytest

from fsm.health.backend_devices import (
    DAY_MS,
    MAX_FORMER,
    RESTART_MS,
    Findings,
    Holder,
    accept,
    is_same_backend,
    with_findings,
)

NAS, PRINTER = "00:00:5e:00:53:01", "00:00:5e:00:53:02"
RANDOM, OTHER_RANDOM, THIRD_RANDOM = "9a:00:5e:00:53:11", "d2:00:5e:00:53:12", "36:00:5e:00:53:13"
VM, OTHER_VM = "52:54:00:00:53:21", "52:54:00:00:53:22"
NOW = 400 * DAY_MS
LONG_GONE = Holder(RANDOM, away_since_ms=NOW - RESTART_MS)
NOTHING, OWN_ADDRESS = Findings(), Findings(has_own_address=True)


@pytest.mark.parametrize(
    ("holder", "mac", "found", "is_same"),
    [
        (Holder(NAS), PRINTER, NOTHING, False),
        (Holder(NAS), RANDOM, NOTHING, False),
        (Holder(RANDOM), PRINTER, NOTHING, False),
        (Holder(NAS, has_own_address=True), PRINTER, OWN_ADDRESS, True),
        (Holder(NAS, has_own_address=True), PRINTER, NOTHING, False),
        (Holder(NAS), PRINTER, OWN_ADDRESS, False),
        (Holder(NAS), PRINTER, Findings(shares_host=True), True),
        (Holder(NAS), "02:0f:b5:00:53:01", NOTHING, True),
        (Holder(RANDOM), OTHER_RANDOM, NOTHING, True),
        (Holder(RANDOM, away_since_ms=NOW - RESTART_MS + 1), OTHER_RANDOM, NOTHING, True),
        (Holder(RANDOM, beside=(OTHER_RANDOM,)), OTHER_RANDOM, NOTHING, False),
        (LONG_GONE, OTHER_RANDOM, NOTHING, False),
        (replace(LONG_GONE, former=((THIRD_RANDOM, NOW),)), OTHER_RANDOM, NOTHING, True),
        (Holder("02:00:c0:a8:01:32"), "02:00:c0:a8:01:33", NOTHING, False),
        (Holder(VM), OTHER_VM, NOTHING, True),
        (Holder(VM), RANDOM, NOTHING, False),
    ],
)
def test_on_a_lan(holder, mac, found, is_same):
    assert is_same_backend(holder, mac, found, NOW, has_leases=True) is is_same


def test_a_container_on_the_gateways_own_bridge_may_stay_away_for_any_time():
    assert is_same_backend(LONG_GONE, OTHER_RANDOM, NOTHING, NOW, has_leases=False)


def test_the_backends_return_ends_its_absence_and_the_strangers_turn():
    assert accept(Holder(NAS, stranger=PRINTER, away_since_ms=1), NAS, NOW) == Holder(NAS)


def test_former_addresses_are_limited_in_number_and_age():
    holder = Holder(NAS)
    for number in range(20):
        holder = accept(holder, f"9a:00:5e:00:53:{number:02x}", NOW)
    assert len(holder.former) == MAX_FORMER
    assert accept(holder, NAS, NOW + 181 * DAY_MS).macs == {NAS, holder.mac}


def test_a_survey_without_answers_forgets_nothing():
    holder = with_findings(Holder(RANDOM), Findings(True, frozenset({RANDOM, OTHER_RANDOM, PRINTER})))
    assert holder == with_findings(holder, NOTHING) == Holder(RANDOM, has_own_address=True, beside=(OTHER_RANDOM,))
