"""Which failed benchmark runs are repeated."""

from itertools import count

import pytest
from bgplb_lab import pauses
from bgplb_lab.errors import LabError
from bgplb_lab.topology import Profile


def failing(times):
    calls = count()

    def attempt():
        if next(calls) < times:
            raise LabError("the pool moved")
        return "measured"

    return attempt


def test_lan_benchmark_run_that_fails_during_a_host_pause_is_retried_and_counted(monkeypatch):
    monkeypatch.setattr(pauses, "stolen_ms", count(step=100).__next__)
    repeats = pauses.PauseRetrier(Profile.LAN, print)
    assert (repeats.run(failing(2)), repeats.count) == ("measured", 2)


@pytest.mark.parametrize(
    ("profile", "stolen_ms", "failures"),
    [(Profile.FAST, 1000, 1), (Profile.LAN, 20, 1), (Profile.LAN, 100, pauses.MAX_ATTEMPTS)],
    ids=["another profile", "no pause", "too often"],
)
def test_benchmark_failure_without_a_host_pause_is_not_retried(monkeypatch, profile, stolen_ms, failures):
    monkeypatch.setattr(pauses, "stolen_ms", count(step=stolen_ms).__next__)
    with pytest.raises(LabError):
        pauses.PauseRetrier(profile, print).run(failing(failures))
