"""An edge tells one gateway's failure from an outage of all of them."""

import pytest

from dataplane.probe.window import ProbeStats
from orchestrator.agents.edge.shared_outage import MAX_GRACE_S, SharedOutage

INTERVAL = 0.05


def update(outage, now, **last_replies):
    def result(last):
        missed = int((now - last - 0.005) / INTERVAL)
        return ProbeStats(("passing", "doubtful", "failing")[min(missed, 2)], missed, 0, False, last, 0.001)

    return outage.update({name: result(last) for name, last in last_replies.items()}, INTERVAL, now)


def test_single_gateway_failure_gets_no_shared_outage_grace():
    outage = SharedOutage()
    assert update(outage, 10.11, a=10.0, b=10.07) is None
    assert not outage.undecided and not outage.in_grace


def test_staggered_silence_of_all_gateways_is_a_shared_outage():
    outage = SharedOutage()
    assert update(outage, 10.11, a=10.0, b=10.04) < 10.12
    assert outage.undecided == {"a"}
    update(outage, 10.15, a=10.0, b=10.04)
    assert not outage.undecided and outage.in_grace == {"a", "b"}


@pytest.mark.parametrize(("length", "grace"), [(1, 2), (600, MAX_GRACE_S)])
def test_shared_outage_grace_is_bounded_after_the_first_gateway_returns(length, grace):
    outage, back = SharedOutage(), 10.0 + length
    update(outage, 10.2, a=10.0, b=10.0)
    assert update(outage, back, a=10.0, b=back) == back + grace
    assert outage.in_grace == {"a"}
    update(outage, back + grace, a=10.0, b=back + grace)
    assert not outage.in_grace


def test_separate_gateway_failures_get_no_shared_outage_grace():
    outage = SharedOutage()
    update(outage, 12.2, a=12.0, b=10.0)
    update(outage, 13.0, a=12.0, b=13.0)
    assert not outage.in_grace


@pytest.mark.parametrize(("word", "missed"), [("doubtful", 1), ("failing", 3)])
def test_a_lossy_standby_does_not_delay_a_failover(word, missed):
    outage = SharedOutage()
    dead, lossy = ProbeStats("failing", 2, 0, False, 10.0, 0.001), ProbeStats(word, missed, 0, False, 10.0, 0.001, True)
    outage.update({"a": dead, "b": lossy}, INTERVAL, 10.11)
    assert not outage.undecided and not outage.in_grace
