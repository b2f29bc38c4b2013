"""When an agent counts its conntrack table, in virtual time."""

from itertools import count
from math import inf

import pytest

from fsm.budgets import Activity, Level, reserve, state_of

SIZE, TICK_S = 65_536, 0.75


def counted(entries, cost_s):
    return Level(TICK_S).read(0, entries, SIZE).counted(cost_s, 0)


@pytest.mark.parametrize(
    ("before", "after", "activity", "state", "pause_s"),
    [
        (100, 200, Activity(), "idle", inf),
        (100, 200, Activity(has_clients=True), "routine", 60),
        (100, 200, Activity(has_clients=True, is_site_idle=True), "quiet", 29.625),
        (100, 256, Activity(has_clients=True, is_site_idle=True), "routine", 60),
        (256, 100, Activity(has_clients=True, is_site_idle=True), "routine", 60),
        (100, 200, Activity(is_site_idle=True), "idle", inf),
        (100, 200, Activity(has_clients=True, over_limit=True), "limiting", 10),
        (55_000, 55_000, Activity(), "routine", 60),
        (55_000, 55_000, Activity(has_budgets=True), "full", 10),
        (55_000, 55_000, Activity(has_budgets=True, over_budget=True), "filling", 2),
        (40_000, 43_000, Activity(), "filling", 2),
        (60_000, 63_000, Activity(has_budgets=True), "critical", 0.775),
        (SIZE, SIZE, Activity(), "full", 10),
    ],
)
def test_states(before, after, activity, state, pause_s):
    level = counted(before, 0.4).read(1, after, SIZE)
    found = state_of(level, activity)
    assert (found.name, found.pause_s(level)) == (state, pytest.approx(pause_s))


@pytest.mark.parametrize("cost_s", [0.01, 0.5, 2])
@pytest.mark.parametrize("rate", [5, 500, 10_000])
def test_a_gateway_has_counted_a_steady_flood_before_it_reaches_the_reserve(rate, cost_s):
    level = counted(0, cost_s)
    for now_s in count(TICK_S, TICK_S):
        assert rate * (now_s + cost_s) < SIZE - reserve(SIZE)
        level = level.read(now_s, round(rate * now_s), SIZE)
        if now_s > state_of(level, Activity()).pause_s(level):
            break
    assert level.is_tight
