"""The hold-down timer."""

from fsm.hold_down import HoldDown


def test_each_key_has_its_own_start_and_a_break_restarts_it():
    timer = HoldDown()
    for now_s, keys in enumerate(["ab", "ac", "abc"]):
        timer.track(keys, now_s)
    assert [timer.lasted(5, now_s) for now_s in (4.9, 5, 6, 7)] == [[], ["a"], ["a", "c"], ["a", "b", "c"]]


def test_observing_one_key_leaves_the_others_running():
    timer = HoldDown(other=0)
    results = [timer.observe("a", holds, now_s, 1) for now_s, holds in enumerate([True, True, False, True, True])]
    assert (results, timer) == ([False, True, False, False, True], {"other": 0, "a": 3})


def test_skipped_time_does_not_count():
    timer = HoldDown(a=0)
    timer.skip(30)
    assert (timer.lasted(5, 34), timer.lasted(5, 35)) == ([], ["a"])


def test_without_a_delay_the_timer_follows_the_condition():
    timer = HoldDown()
    assert [timer.observe("a", holds, 5) for holds in (False, True, False)] == [False, True, False]


def test_unobserved_times_add_up():
    timer = HoldDown()
    timer.track(["a"], 100)
    timer.skip(20)
    timer.skip(5)
    assert (timer.lasted(10, 134), timer.lasted(10, 135)) == ([], ["a"])
