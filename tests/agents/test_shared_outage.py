"""An edge tells one gateway's failure from an outage of all of them."""

import pytest

from dataplane.probe.window import WindowWord
from orchestrator.agents.edge.shared_outage import LONGEST_GRACE_S, SharedOutage

INTERVAL = 0.05


def update(outage, now, **last_replies):
    def result(last):
        missed = int((now - last - 0.005) / INTERVAL)
        return WindowWord(("passing", "doubtful", "failing")[min(missed, 2)], missed, 0, False, last, 0.001)

    return outage.update({name: result(last) for name, last in last_replies.items()}, INTERVAL, now)


def test_a_gateway_that_fails_alone_is_not_waited_for():
    outage = SharedOutage()
    assert update(outage, 10.11, a=10.0, b=10.07) is None
    assert not outage.undecided and not outage.awaited


def test_the_last_gateway_to_fall_silent_is_no_proof_of_life():
    outage = SharedOutage()
    assert update(outage, 10.11, a=10.0, b=10.04) < 10.12
    assert outage.undecided == {"a"}
    update(outage, 10.15, a=10.0, b=10.04)
    assert not outage.undecided and outage.awaited == {"a", "b"}


@pytest.mark.parametrize(("length", "grace"), [(1, 2), (600, LONGEST_GRACE_S)])
def test_the_others_get_a_bounded_grace_period_after_the_first_returns(length, grace):
    outage, back = SharedOutage(), 10.0 + length
    update(outage, 10.2, a=10.0, b=10.0)
    assert update(outage, back, a=10.0, b=back) == back + grace
    assert outage.awaited == {"a"}
    update(outage, back + grace, a=10.0, b=back + grace)
    assert not outage.awaited


def test_gateways_that_failed_one_after_the_other_are_not_waited_for():
    outage = SharedOutage()
    update(outage, 12.2, a=12.0, b=10.0)
    update(outage, 13.0, a=12.0, b=13.0)
    assert not outage.awaited


@pytest.mark.parametrize(("word", "missed"), [("doubtful", 1), ("failing", 3)])
def test_a_lossy_standby_does_not_delay_a_failover(word, missed):
    outage = SharedOutage()
    dead, lossy = WindowWord("failing", 2, 0, False, 10.0, 0.001), WindowWord(word, missed, 0, False, 10.0, 0.001, True)
    outage.update({"a": dead, "b": lossy}, INTERVAL, 10.11)
    assert not outage.undecided and not outage.awaited
