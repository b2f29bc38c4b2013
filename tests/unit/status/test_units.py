"""Durations and counts as they are displayed."""

import pytest

from orchestrator.status.units import count, duration


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "0 ms"),
        (151.4, "151 ms"),
        (999.6, "1 s"),
        (2540, "2.5 s"),
        (59_970, "1 min"),
        (249_661, "4 min 10 s"),
        (3_599_900, "1 h"),
        (3_900_000, "1 h 5 min"),
        (86_400_000, "1 day"),
        (180_000_000, "2 days 2 h"),
    ],
)
def test_durations_are_formatted_in_readable_units(ms, text):
    assert duration(ms) == text


def test_count_uses_the_singular_only_for_one():
    assert [count(n, "day") for n in (0, 1, 2)] == ["0 days", "1 day", "2 days"]
    assert [count(n, "policy", "policies") for n in (1, 2)] == ["1 policy", "2 policies"]
