"""Limits how often an edge reports its tunnels' RTT, jitter and loss, because each change is a write to etcd."""

from collections.abc import Callable, Iterable
from dataclasses import astuple

from dataplane.probe.prober import ProbeState
from fsm.records import PathQuality

EVERY_S = 5.0
LEAST_CHANGE = (3.0, 3.0, 1.0)
"""The smallest reported change of RTT (ms), jitter (ms) and loss (%). It must also exceed a fifth of the old value."""


class PathReporter:
    """Holds each tunnel's reported RTT, jitter and loss steady until the measurements differ noticeably.

    The Prometheus metrics have the exact values.
    """

    def __init__(self) -> None:
        self._reported: dict[str, PathQuality] = {}
        self._due_s = 0.0

    def report(
        self, gateways: Iterable[str], probe: Callable[[str], ProbeState | None], now: float
    ) -> dict[str, PathQuality]:
        """Return the path quality of each gateway that replies, refreshed at most every EVERY_S."""
        if now >= self._due_s:
            self._due_s = now + EVERY_S
            measured = ((name, _quality(probe(name))) for name in gateways)
            self._reported = {name: _steady(self._reported.get(name, new), new) for name, new in measured if new}
        return self._reported


def _quality(state: ProbeState | None) -> PathQuality | None:
    if state is None or state.judgement.round_trip_s is None or (state.word == "failing" and not state.judgement.lossy):
        return None
    values = state.judgement.round_trip_s * 1000, state.judgement.jitter_s * 1000, state.judgement.loss * 100
    return PathQuality(*(round(value, 1) for value in values))


def _steady(old: PathQuality, new: PathQuality) -> PathQuality:
    steps = zip(astuple(old), astuple(new), LEAST_CHANGE, strict=True)
    return new if any(abs(after - before) > max(least, before / 5) for before, after, least in steps) else old
