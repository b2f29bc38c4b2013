"""An edge tells one gateway's failure from an outage of all of them."""

import pytest

from dataplane.probe.window import ProbeStats
from orchestrator.edge.shared_outage import MAX_GRACE_S, SharedOutage, SiteOutages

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


def stats(missed, last_reply_s, **fields):
    status = ("passing", "doubtful", "failing")[min(missed, 2)]
    return ProbeStats(status, missed, 0, False, last_reply_s, 0.001, **fields)


@pytest.mark.parametrize(("standby_lost_session_s", "awaited"), [(13.0, {"a"}), (5.0, set())], ids=["host", "agent"])
def test_a_stall_gives_the_owner_grace_only_if_the_standby_lost_its_session_too(standby_lost_session_s, awaited):
    outage, lost_s = SharedOutage(), {"a": 13.0, "b": standby_lost_session_s}
    outage.update({"a": stats(2, 10.0), "b": stats(0, 13.05)}, INTERVAL, 13.06, lost_s)
    assert (outage.in_grace, outage.undecided) == (awaited, set())
    outage.update({"a": stats(5, 10.0), "b": stats(0, 13.2)}, INTERVAL, 13.21, lost_s)
    outage.update({"a": stats(120, 10.0), "b": stats(0, 19.0)}, INTERVAL, 13.0 + MAX_GRACE_S, lost_s | {"b": 18.0})
    assert not outage.in_grace, "a standby's flapping session does not renew the grace"


def test_a_second_pause_does_not_use_up_the_grace():
    outage = SharedOutage()
    outage.update({"a": stats(2, 10.0), "b": stats(0, 13.05)}, INTERVAL, 13.06, {"b": 13.0})
    results = {"a": stats(20, 10.0, stall_s=(14.0, 34.0)), "b": stats(0, 34.0, stall_s=(14.0, 34.0))}
    assert outage.update(results, INTERVAL, 34.0, {"b": 13.0}) == 33.0 + MAX_GRACE_S
    assert outage.in_grace == {"a"}


@pytest.mark.parametrize(
    ("standby_losses", "missed", "waits"),
    [(3, 3, True), (3, 8, False), (0, 3, False), (12, 3, False)],
    ids=["loss has begun everywhere", "too long for that loss", "clean standby", "the standby's own loss"],
)
def test_a_short_silence_at_the_onset_of_shared_loss_is_no_failure(standby_losses, missed, waits):
    outage, standby = SharedOutage(), stats(0, 10.4, losses=standby_losses, recent_loss=0.3 * bool(standby_losses))
    outage.update({"a": stats(missed, 10.0, losses=1), "b": standby}, INTERVAL, 10.41)
    assert bool(outage.undecided) == waits


@pytest.mark.parametrize("congested", "abcd")
def test_a_gateway_fails_alone_whichever_line_of_the_site_is_congested(congested):
    outages, results = SiteOutages(), {"a": stats(3, 10.0)} | dict.fromkeys("bcd", stats(0, 10.19))
    outages.set_lans(["ab", "cd"])
    assert outages.update(results, INTERVAL, 10.2, dict.fromkeys(results, 1.0), {congested}) is None
    assert not outages.undecided and not outages.in_grace
