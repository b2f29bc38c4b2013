"""Time in which the prober stood still says nothing about the path."""

import pytest

from dataplane.probe.window import ProbeWindow


def long_path():
    """One probe a second and a round trip of 3.5 s, at time 20: probes 17 to 20 are in flight."""
    window = ProbeWindow(1.0, 4.0)
    for number in range(1, 21):
        if number > 4:
            window.record_reply(number - 4, number - 0.5)
        window.record_sent(number, number)
    return window


def test_probes_in_flight_and_those_lost_while_the_tunnel_recovers_are_no_loss():
    window = long_path()
    window.check_for_stall(60)
    window.record_sent(60, 60)
    assert window.evaluate(60).missed == 0
    for number in range(61, 69):
        window.record_sent(number, number)
    assert window.evaluate(68).status == "failing"
    window.record_reply(68, 68.5)
    assert window.losses == 0


def test_a_reply_that_waited_in_the_socket_is_not_recent():
    window = long_path()
    window.check_for_stall(60)
    assert window.record_reply(17, 60)
    assert window.evaluate(60).last_reply_s == pytest.approx(21, abs=0.5)


def test_a_prober_that_always_stalls_still_finds_a_dead_path():
    window = long_path()
    for now in (25, 30, 35):
        window.check_for_stall(now)
        window.record_sent(now, now)
    assert window.evaluate(35).status == "failing"


@pytest.mark.parametrize(("shared", "losses"), [(False, 3), (True, 0)])
def test_a_shared_outage_is_not_the_paths_own_loss(shared, losses):
    window = long_path()
    window.in_shared_outage = shared
    window.record_reply(20, 20.5)
    assert window.losses == losses
