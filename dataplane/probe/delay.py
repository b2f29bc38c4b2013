"""Round-trip statistics of one path: smoothed RTT, jitter, and whether a queue has built up. Pure."""

from math import inf

QUEUE_MINIMUM_S = 0.02
STANDING_QUEUE_S = 0.2
"""A queue is standing if every reply was delayed for this long. The burst of late replies after a stall is shorter."""
BASE_PERIOD_S = 600.0
"""The base RTT is the minimum of this period and the previous one, so that it follows a change of route."""


class RttEstimator:
    """Tracks a path's smoothed RTT, jitter and queueing from one sample per probe reply. All values are seconds."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self.latest_s: float | None = None
        self.smoothed_s: float | None = None
        self.jitter_s = 0.0
        self.queued_at_s = -inf
        """When a standing queue was last seen."""
        self._minimum_s = self._previous_minimum_s = self._delayed_since_s = inf
        self._period_ends_s = -inf

    def sample(self, round_trip_s: float, now: float) -> None:
        """Update the RTT, jitter and queue detection with a probe reply that arrived at `now`."""
        if self.latest_s is None or self.smoothed_s is None:
            self.smoothed_s = round_trip_s
        else:
            # Gains of RFC 6298 and RFC 3550. The step is capped so that one outlier does not slow down detection.
            self.smoothed_s += (round_trip_s - self.smoothed_s) / 8
            self.jitter_s += (min(abs(round_trip_s - self.latest_s), self._interval_s) - self.jitter_s) / 16
        self.latest_s = round_trip_s
        if now >= self._period_ends_s:
            self._previous_minimum_s, self._minimum_s = self._minimum_s, inf
            self._period_ends_s = now + BASE_PERIOD_S
        self._minimum_s = min(self._minimum_s, round_trip_s)
        base_s = min(self._minimum_s, self._previous_minimum_s)
        if round_trip_s - base_s <= max(QUEUE_MINIMUM_S, base_s / 4):
            self._delayed_since_s = inf
        elif now - self._delayed_since_s >= STANDING_QUEUE_S:
            self.queued_at_s = now
        else:
            self._delayed_since_s = min(self._delayed_since_s, now)
