"""Separates the connections that a move loses from those that the path loses anyway. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import exp, lgamma, log
from statistics import median_low

from orchestrator.verify.picture import Point

SIGNIFICANCE = 0.001
"""A move is blamed if background loss explains its loss with less than this probability. Loss comes in bursts."""
BROKEN_PATH_LOSS = 0.1
"""The share of lost connections from which a sample shows a fault, and no longer background loss."""
RECOVERY_SUCCESSES = 5
"""Successful connections in a row that end an outage on a lossy path."""


def lost(points: Sequence[Point]) -> int:
    """Return how many of the connection attempts failed."""
    return sum(point.rtt_ms is None for point in points)


def longest_delay_ms(points: Sequence[Point]) -> float:
    """Return how much longer than usual the slowest connection took. A SYN that the edge delivers again is not lost."""
    times_ms = [point.rtt_ms for point in points if point.rtt_ms is not None]
    return max(times_ms) - median_low(times_ms) if times_ms else 0.0


@dataclass
class BackgroundLoss:
    """Connection attempts made while no move was in progress."""

    points: list[Point] = field(default_factory=list)

    @property
    def lost(self) -> int:
        """How many of them failed."""
        return lost(self.points)

    def __str__(self) -> str:
        return f"{self.lost} of {len(self.points)} connections lost without a move"

    def extend(self, points: Sequence[Point]) -> None:
        """Add a sample taken after a move, unless it shows that the move left the path broken."""
        if lost(points) < BROKEN_PATH_LOSS * len(points):
            self.points += points

    def explains(self, points: Sequence[Point]) -> bool:
        """Return whether the loss in `points` is no more than the background would cause."""
        count = lost(points)
        if not count or not self.lost:
            return not count
        share = len(points) / (len(points) + len(self.points))
        return _binomial_tail(count, count + self.lost, share) >= SIGNIFICANCE


def _binomial_tail(minimum: int, trials: int, probability: float) -> float:
    """Return the probability of at least `minimum` successes."""

    def mass(k: int) -> float:
        ways = lgamma(trials + 1) - lgamma(k + 1) - lgamma(trials - k + 1)
        return exp(ways + k * log(probability) + (trials - k) * log(1 - probability))

    return sum(map(mass, range(minimum, trials + 1)))


def longest_outage(points: Sequence[Point]) -> Sequence[Point]:
    """Return the longest stretch of failed attempts, up to and including the first success after it."""
    stretches: list[list[int]] = []
    for index in (index for index, point in enumerate(points) if point.rtt_ms is None):
        if stretches and index - stretches[-1][1] <= RECOVERY_SUCCESSES:
            stretches[-1][1] = index
        else:
            stretches.append([index, index])
    first, last = max(stretches, key=lambda each: each[1] - each[0], default=(0, 0))
    return points[first : last + 2]
