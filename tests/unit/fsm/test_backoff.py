"""The doubling delay that retries and hold-downs share."""

from fsm.backoff import Backoff

RETRY_S = Backoff(0.5, 3.0)


def test_each_delay_is_twice_the_one_before_up_to_the_limit() -> None:
    assert [RETRY_S.after(previous) for previous in (0, 0.5, 1, 2, 3)] == [0.5, 1, 2, 3, 3]


def test_a_count_of_failures_gives_the_same_delays_however_large_it_is() -> None:
    assert [RETRY_S.doubled(times) for times in (-1, 0, 1, 2, 3, 10**6)] == [0.5, 0.5, 1, 2, 3, 3]


def test_whole_delays_stay_integers() -> None:
    """A backend's hold-down is stored in a field that refuses 20.0."""
    hold_down_s = Backoff(10, 320)
    assert {type(hold_down_s.after(10)), type(hold_down_s.doubled(1))} == {int}
