"""How the probe window's result changes over time."""

from collections.abc import Callable
from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from dataplane.probe.window import LOSSY_FAILING_AFTER, SILENT_INTERVALS, WINDOW, ProbeWindow, next_probe_time
from fsm.types import PROBE_SETTLED_AFTER

INTERVAL = 0.050
ROUND_TRIP = 0.001


def answered(count: int, start: float = 0.0, first: int = 1) -> ProbeWindow:
    """A window with `count` probes, one interval apart, each answered after one round trip."""
    window = ProbeWindow(INTERVAL)
    for n in range(count):
        window.record_sent(first + n, start + n * INTERVAL)
        window.record_reply(first + n, start + n * INTERVAL + ROUND_TRIP)
    return window


def test_probe_status_is_unknown_before_the_first_reply_is_due() -> None:
    window = ProbeWindow(INTERVAL)
    assert window.evaluate(0.0).status == "unknown"
    due = window.record_sent(1, 0.0)
    assert due == INTERVAL
    assert window.evaluate(due - 0.001).status == "unknown"
    assert window.evaluate(due).status == "doubtful"


def test_two_missed_probes_mean_failing() -> None:
    window = answered(10)
    first = window.record_sent(11, 0.500)
    assert first == pytest.approx(0.506)
    assert window.evaluate(0.5049).status == "passing"
    assert window.evaluate(first).status == "doubtful"
    second = window.record_sent(12, 0.550)
    assert window.evaluate(0.5549).status == "doubtful"
    judgement = window.evaluate(second)
    assert (judgement.status, judgement.missed, judgement.good) == ("failing", 2, 0)


def test_probe_fails_before_bfd_does() -> None:
    """BFD, 3 x 50 ms, says down at the earliest 100 ms after the last packet that passed."""
    for phase in range(50):
        window = answered(20)
        cut = 20 * INTERVAL - INTERVAL + ROUND_TRIP + phase / 1000
        numbers = [(21 + n, (20 + n) * INTERVAL) for n in range(3)]
        for number, sent in numbers:
            if sent <= cut + 0.100:
                window.record_sent(number, sent)
        assert window.evaluate(cut + 0.110).status == "failing", phase


def test_late_probe_reply_restores_passing() -> None:
    window = answered(10)
    window.record_sent(11, 0.500)
    window.record_sent(12, 0.550)
    assert window.evaluate(0.560).status == "failing"
    assert window.record_reply(12, 0.561)
    judgement = window.evaluate(0.561)
    assert (judgement.status, judgement.missed, judgement.good) == ("passing", 0, 1)
    assert judgement.last_reply_s == 0.561


def test_reply_to_the_newest_probe_is_enough_to_pass() -> None:
    window = answered(10)
    window.record_sent(11, 0.500)
    window.record_sent(12, 0.550)
    window.record_reply(12, 0.551)
    assert window.evaluate(0.556).status == "passing"


def simulate_path(round_trip, count, cut=10**9, lost=lambda n: False):
    """Results, sampled every 5 ms, of a path on which probe `n` takes `round_trip(n)` and order is kept."""
    window, events, last = ProbeWindow(INTERVAL, 1.0), [], 0.0
    for n in range(count):
        events.append((n * INTERVAL, "record_sent", n))
        if n < cut and not lost(n):
            last = max(last + 1e-6, n * INTERVAL + round_trip(n))
            events.append((last, "record_reply", n))
    events += [(tick * 0.005, "evaluate", None) for tick in range(count * 10)]
    results = []
    for now, what, n in sorted(events, key=lambda event: event[0]):
        if n is None:
            results.append((now, window.evaluate(now)))
        else:
            getattr(window, what)(n, now)
    return window, results


@pytest.mark.parametrize("round_trip", [0.001, 0.04, 0.07, 0.16, 0.3, 0.9])
def test_probe_failure_detection_time_is_independent_of_the_round_trip_time(round_trip):
    random, jitter = Random(1), min(round_trip / 10, 0.03)
    _, results = simulate_path(lambda n: round_trip + random.uniform(-jitter, jitter), 440, cut=400)
    failed_at, result = next((now, r) for now, r in results if r.status == "failing")
    assert result.last_reply_s > 399 * INTERVAL, "never before the cut"
    assert 2 * INTERVAL < failed_at - result.last_reply_s < 3 * INTERVAL + 0.006
    assert all(r.settled for now, r in results if 4 < now < failed_at)
    assert result.round_trip_s == pytest.approx(round_trip, rel=0.1)
    assert jitter / 3 < result.jitter_s < jitter
    assert result.loss == 0


def test_growing_queueing_delay_is_detected_without_failing_the_probe():
    window, results = simulate_path(lambda n: 0.01 + min(max(n - 100, 0) * 0.04, 1.0), 200)
    assert not any(r.status == "failing" for _, r in results)
    assert window.delay.queued_at_s > 9


def test_single_probe_latency_spike_is_not_mistaken_for_queueing_delay():
    window, _ = simulate_path(lambda n: 0.5 if n == 100 else 0.001, 200)
    assert window.delay.queued_at_s < 0


def test_process_stall_does_not_lengthen_the_probe_timeout():
    window = answered(10)
    window.record_sent(11, 0.5)
    window.record_sent(12, 5.0)
    window.record_reply(11, 5.0)
    assert window.record_sent(13, 5.05) == pytest.approx(5.056)


def test_probed_path_stays_stable_despite_occasional_loss():
    _, results = simulate_path(lambda n: 0.02, 600, lost=lambda n: n % 40 == 39)
    assert all(r.settled for now, r in results if now > 3)
    assert results[-1][1].loss == pytest.approx(1 / 40, rel=0.3)


def test_probed_path_is_marked_stable_again_after_fifty_probe_replies_since_an_outage():
    _, results = simulate_path(lambda n: 0.001, 200, lost=lambda n: 100 <= n < 105)
    settled_at = next(now for now, r in results if now > 103 * INTERVAL and r.settled)
    assert settled_at == pytest.approx((104 + PROBE_SETTLED_AFTER) * INTERVAL, abs=0.01)


def test_failing_path_is_unstable_even_before_a_probe_counts_as_lost() -> None:
    """After a delay, the next probe follows in half an interval, so two are overdue before one counts as lost."""
    window = answered(PROBE_SETTLED_AFTER)
    first = PROBE_SETTLED_AFTER * INTERVAL
    window.record_sent(PROBE_SETTLED_AFTER + 1, first)
    second = first + INTERVAL / 2
    judgement = window.evaluate(window.record_sent(PROBE_SETTLED_AFTER + 2, second))
    assert (judgement.status, judgement.settled) == ("failing", False)
    window.record_reply(PROBE_SETTLED_AFTER + 1, second + 0.01)
    window.record_reply(PROBE_SETTLED_AFTER + 2, second + 0.01)
    assert window.evaluate(second + 0.01).settled


def lossy(window: ProbeWindow, lost: Callable[[int], bool], first: int, count: int) -> list[bool]:
    """The window's state after each further probe; the `lost` ones get no reply."""
    said: list[bool] = []
    for number in range(first, first + count):
        window.record_sent(number, number * INTERVAL)
        if not lost(number):
            window.record_reply(number, number * INTERVAL + ROUND_TRIP)
        said.append(window.evaluate(number * INTERVAL + 0.04).lossy)
    return said


def test_lossy_flag_is_set_at_ten_percent_loss_and_cleared_at_five() -> None:
    window = answered(WINDOW, start=INTERVAL)
    assert not any(lossy(window, lambda n: n % 50 == 0, WINDOW + 1, 500)), "one in fifty"
    third = lossy(window, lambda n: n % 3 == 0, 1000, 200)
    assert third.index(True) < 45 and all(third[45:]), "known within some two seconds"
    healed = lossy(window, lambda _: False, 1200, 200)
    assert healed[60] and not any(healed[WINDOW:]), "and forgotten when the last of it has left the window"


def test_full_outage_does_not_count_as_a_lossy_path() -> None:
    window = answered(WINDOW, start=INTERVAL)
    assert not any(lossy(window, lambda n: n < 200, WINDOW + 1, 300)), "dead, and back"
    assert lossy(window, lambda n: n % 2 == 0, 1000, 100)[-1]
    silent = lossy(window, lambda _: True, 1100, LOSSY_FAILING_AFTER + 5)
    assert silent[LOSSY_FAILING_AFTER - 3] and not any(silent[LOSSY_FAILING_AFTER:]), "dead for good"


def test_probe_status_is_unknown_after_a_long_gap_in_probing() -> None:
    window = answered(PROBE_SETTLED_AFTER)
    last = (PROBE_SETTLED_AFTER - 1) * INTERVAL
    before, after = (window.evaluate(last + SILENT_INTERVALS * INTERVAL + late) for late in (-0.001, 0.001))
    assert (before.status, before.settled) == ("passing", True)
    assert (after.status, after.settled) == ("unknown", False)


def test_probe_window_has_a_pending_reply_only_while_the_newest_probe_is_unanswered() -> None:
    window = ProbeWindow(INTERVAL)
    said = [window.has_pending]
    for number in (1, 2, 3):
        window.record_sent(number, number * INTERVAL)
        said.append(window.has_pending)
    for number in (1, 3):  # the second is lost
        window.record_reply(number, 9.9)
        said.append(window.has_pending)
    assert said == [False, True, True, True, True, False]


def test_duplicate_and_unknown_probe_replies_are_ignored() -> None:
    window = answered(3)
    assert not window.record_reply(3, 0.2)
    assert not window.record_reply(4, 0.2)
    assert not window.record_reply(0, 0.2)
    with pytest.raises(ValueError, match="must rise"):
        window.record_sent(3, 0.3)


def test_probe_window_is_bounded() -> None:
    window = ProbeWindow(INTERVAL)
    for n in range(WINDOW * 3):
        window.record_sent(n, n * INTERVAL)
    now = WINDOW * 3 * INTERVAL
    assert window.evaluate(now).missed == WINDOW
    assert not window.record_reply(WINDOW * 2 - 1, now), "forgotten"
    assert window.record_reply(WINDOW * 2, now), "the oldest that is known"


def test_full_probe_window_evicts_only_the_oldest_probe() -> None:
    window = answered(WINDOW)
    late = WINDOW * INTERVAL
    window.record_sent(WINDOW + 1, late)
    window.record_sent(WINDOW + 2, late + INTERVAL)
    assert window.record_reply(WINDOW + 1, late + INTERVAL)


@example([(False, 1), (True, PROBE_SETTLED_AFTER), (False, 1), (True, 9)])
@given(st.lists(st.tuples(st.booleans(), st.integers(1, WINDOW + 10)), min_size=1, max_size=6))
def test_probe_status_and_counts_match_a_reference_model(runs: list[tuple[bool, int]]) -> None:
    outcomes = [outcome for outcome, times in runs for _ in range(times)]
    window = ProbeWindow(INTERVAL)
    for n, outcome in enumerate(outcomes):
        window.record_sent(n, n * INTERVAL)
        if outcome:
            window.record_reply(n, n * INTERVAL + ROUND_TRIP)
    judgement = window.evaluate(len(outcomes) * INTERVAL + ROUND_TRIP)
    expected = "passing" if outcomes[-1] else "failing" if outcomes[-2:] == [False, False] else "doubtful"
    assert judgement.status == expected
    run = next((n for n, outcome in enumerate(reversed(outcomes)) if outcome != outcomes[-1]), len(outcomes))
    assert judgement.missed == (0 if outcomes[-1] else min(run, WINDOW))
    assert judgement.good == (min(run, PROBE_SETTLED_AFTER) if outcomes[-1] else 0)
    if outcomes[-1] and run >= WINDOW + PROBE_SETTLED_AFTER:
        assert judgement.settled
    if expected == "failing" or sum(outcomes) < PROBE_SETTLED_AFTER:
        assert not judgement.settled


@given(st.floats(0, 1e7), st.floats(0, 0.999), st.sampled_from((0.02, 0.05, 0.3)))
def test_probe_schedule_keeps_its_phase_after_late_sends(now: float, share: float, interval_s: float) -> None:
    phase_s = share * interval_s
    first = next_probe_time(now, interval_s, phase_s)
    assert 0.499 * interval_s <= first - now <= 1.501 * interval_s
    on_time, late = (
        next_probe_time(first, interval_s, phase_s),
        next_probe_time(first + 0.4 * interval_s, interval_s, phase_s),
    )
    assert on_time == late == pytest.approx(first + interval_s, abs=1e-6)
