"""Health of a path, from numbered probes and their replies. Pure: every method takes `now` in seconds of one clock.

Probes leave at a steady interval, so replies arrive at that interval whatever the round-trip time. A path is judged by
the silence since its last reply. A probe counts as lost only once a later one was answered.
"""

from collections import deque
from dataclasses import dataclass
from math import floor, inf
from typing import Literal

from fsm.types import PROBE_SETTLED_AFTER, PROBE_UNFIT_AFTER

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


ProbeStatus = Literal["passing", "doubtful", "failing", "unknown"]

FAILING_AFTER = 2
"""Overdue replies in a row that mean failing. Two, so that the result is there when BFD (3 intervals) expires."""

MIN_TOLERANCE_S = 0.005
JITTER_FACTOR = 4
"""A reply may be late by this multiple of the round trips' jitter: at least `MIN_TOLERANCE_S`, at most one interval."""

WINDOW = 128
LOSSY_AT = 13
LOSSY_UNTIL = 6
"""A path is lossy from `LOSSY_AT` losses in the window, a tenth of it, until it is back at `LOSSY_UNTIL`."""

LOSSY_FAILING_AFTER = 20
"""Overdue replies in a row that mean failure even on a lossy path: at 50 % loss, a chance of one in a million."""

OUTAGE_MISSES = 10
"""A run of this many lost probes was an outage, and does not count towards the loss rate."""

SILENT_INTERVALS = 10
"""If no probe was sent for this many intervals, the window is too old to judge by."""

_STALL_INTERVALS = 2.5
"""A longer pause between probes means that this process was stalled; replies waited in its socket meanwhile."""


@dataclass(frozen=True)
class ProbeStats:
    """A path's health, loss and round-trip statistics at one instant, computed from its recent probes."""

    status: ProbeStatus
    missed: int
    """Overdue replies since the last one that arrived, at most `WINDOW`."""
    good: int
    """Replies in a row, counted up to `PROBE_SETTLED_AFTER`."""
    settled: bool
    """Whether `PROBE_SETTLED_AFTER` replies arrived since the last outage or heavy loss. Light loss is tolerated."""
    last_reply_s: float | None
    round_trip_s: float | None
    """Smoothed; None before the first reply."""
    lossy: bool = False
    """A tenth of the probes or more are lost, so a short silence does not mean that the path is down."""
    jitter_s: float = 0.0
    loss: float = 0.0
    """Share of the window's probes that were lost, outages excluded."""
    losses: int = 0
    """Their number."""
    recent_loss: float = 0.0
    """The highest loss rate since any lost probe. It shows the onset of heavy loss long before `lossy` does."""
    stall_s: tuple[float, float] = (-inf, -inf)
    """The start and the end of this process's latest stall."""


def next_probe_time(now: float, interval_s: float, phase_s: float) -> float:
    """Return when to probe next, at least half an interval from now. Probers with the same phase send together."""
    return (floor((now - phase_s) / interval_s + 0.5) + 1) * interval_s + phase_s


def tolerance_s(jitter_s: float, interval_s: float) -> float:
    """Return the seconds by which a probe's round trip may exceed the previous one before its reply is overdue."""
    return min(interval_s, max(MIN_TOLERANCE_S, JITTER_FACTOR * jitter_s))


class ProbeWindow:
    """Tracks the last `WINDOW` probes to one destination and derives the path's health from their replies."""

    def __init__(self, interval_s: float, first_reply_s: float = 0.0) -> None:
        """`first_reply_s` is the reply timeout while the round-trip time is unknown, but at least one interval."""
        self._interval_s = interval_s
        self._timeout_s = max(first_reply_s, interval_s)
        self.delay = RttEstimator(interval_s)
        self.in_shared_outage = False
        """Set by the caller while the path's silence is one that all paths share."""
        self._numbers: deque[int] = deque(maxlen=WINDOW)
        self._pending: dict[int, float] = {}
        """Send times of the probes after the newest answered one, in order."""
        self._lost: set[int] = set()
        self._excused: dict[int, float] = {}
        """Send times of the probes that were in flight when this process stalled. They may go unanswered."""
        self._stall_s = (-inf, -inf)
        self._last_sent_s = self._resumed_s = -inf
        self._last_reply_s: float | None = None
        self._good = self._steady = 0
        self._lossy = False

    def check_for_stall(self, now: float) -> None:
        """If this process has stood still since the last probe, stop waiting for the probes that were in flight.

        They are excused once per silence, so that a process that stalls all the time still notices a dead path.
        """
        if self._numbers and self.has_stalled(now) and self._stall_s[1] <= self._last_sent_s:
            self._stall_s = self._last_sent_s + self._interval_s, now
            if not self._excused:
                in_flight = [n for n, sent_s in self._pending.items() if sent_s + self._timeout_s > self._last_sent_s]
                self._excused = {number: self._pending.pop(number) for number in in_flight}

    def record_sent(self, number: int, now: float) -> float:
        """Record probe `number`, even if sending failed, and return when its reply is due. Numbers must increase."""
        if self._numbers and number <= self._numbers[-1]:
            raise ValueError(f"probe {number} after {self._numbers[-1]}: numbers must rise")
        if len(self._numbers) == WINDOW:
            self._pending.pop(self._numbers[0], None)
            self._lost.discard(self._numbers[0])
        if self.has_stalled(now):
            self._resumed_s = now
        self._numbers.append(number)
        self._pending[number] = self._last_sent_s = now
        return now + self._timeout_s

    def record_skipped(self, now: float) -> None:
        """Record that a probe was left out on purpose, so that the pause is not taken for a stall."""
        self._last_sent_s = now

    def record_reply(self, number: int, now: float) -> bool:
        """Record the reply to probe `number`, however late. Returns False for an unknown or duplicate reply."""
        if number in self._lost:  # reordered, not lost
            self._lost.remove(number)
            return True
        sent_s = self._pending.pop(number, self._excused.get(number))
        if sent_s is None:
            return False
        if self._excused:
            self._excused = {later: at_s for later, at_s in self._excused.items() if later > number}
        if skipped := [older for older in self._pending if older < number]:
            # The tunnel's recovery from a shared outage or a stall says nothing about the quality of this path.
            recovering = self.in_shared_outage or self._pending[skipped[0]] == self._resumed_s
            was_outage = len(skipped) >= OUTAGE_MISSES or (recovering and len(self._lost) <= LOSSY_UNTIL)
            for older in skipped:
                del self._pending[older]
            if not was_outage and self._last_reply_s is not None:
                self._lost.update(skipped)
            self._good = 0
        if len(skipped) >= PROBE_UNFIT_AFTER or len(self._lost) > LOSSY_UNTIL:
            self._steady = 0
        self._good += 1
        self._steady += 1
        # A reply that waited in the socket during a stall does not show that the path works now.
        self._last_reply_s = min(now, sent_s + self._timeout_s) if sent_s < self._stall_s[0] else now
        if sent_s >= self._resumed_s and not self.has_stalled(now):
            self.delay.sample(now - sent_s, now)
            self._timeout_s = now - sent_s + tolerance_s(self.delay.jitter_s, self._interval_s)
        return True

    @property
    def has_pending(self) -> bool:
        """Whether the most recently sent probe is still unanswered, even if it has not timed out yet."""
        return bool(self._pending or self._excused)

    @property
    def losses(self) -> int:
        """The number of lost probes among the last `WINDOW`, excluding runs of `OUTAGE_MISSES` or more."""
        return len(self._lost)

    def overdue(self, now: float) -> int:
        """Return how many of the probes sent after the last answered one are past their reply timeout."""
        return sum(sent_s + self._timeout_s <= now for sent_s in self._pending.values()) if self._pending else 0

    def next_due(self, now: float) -> float | None:
        """Return when the next outstanding probe times out, or None if no probe is still within its timeout."""
        return next((due for sent_s in self._pending.values() if (due := sent_s + self._timeout_s) > now), None)

    def evaluate(self, now: float) -> ProbeStats:
        """Return the path's health and probe statistics at time `now`.

        *doubtful*: one reply is overdue; *failing*: two or more are; *unknown*: none was due yet, or this process has
        not sent probes for a while, which is no fault of the path.
        """
        missed = self.overdue(now)
        status: ProbeStatus = "passing"
        if not (missed or self._good) or now - self._last_sent_s > SILENT_INTERVALS * self._interval_s:
            status = "unknown"
        elif missed >= FAILING_AFTER:
            status = "failing"
        elif missed:
            status = "doubtful"
        threshold = LOSSY_UNTIL + 1 if self._lossy else LOSSY_AT
        self._lossy = missed < LOSSY_FAILING_AFTER and self.losses >= threshold
        return ProbeStats(
            status=status,
            missed=missed,
            good=0 if missed else min(self._good, PROBE_SETTLED_AFTER),
            settled=status in ("passing", "doubtful") and self.is_steady,
            last_reply_s=self._last_reply_s,
            round_trip_s=self.delay.smoothed_s,
            lossy=self._lossy,
            jitter_s=self.delay.jitter_s,
            loss=self.losses / max(len(self._numbers) - len(self._pending), 1),
            losses=self.losses,
            recent_loss=self._recent_loss() if len(self._lost) > 1 else 0.0,
            stall_s=self._stall_s,
        )

    def _recent_loss(self) -> float:
        decided = (number for number in reversed(self._numbers) if number not in self._pending)
        ages = (age for age, number in enumerate(decided) if number in self._lost)
        return max(later / max(age, 1) for later, age in enumerate(ages))

    @property
    def is_steady(self) -> bool:
        """Whether `PROBE_SETTLED_AFTER` replies have arrived without outage or heavy loss. Only a reply changes it."""
        return self._steady >= PROBE_SETTLED_AFTER

    def has_stalled(self, now: float) -> bool:
        """Whether this process has stood still since the last probe."""
        return now - self._last_sent_s > _STALL_INTERVALS * self._interval_s
