"""Computes loss and outage statistics from probe timestamps, without I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

LATE_AFTER_MS = 20.0


@dataclass(frozen=True)
class SchedulingGap:
    """A stall of the probe sender: its offset from the start of the run, and the time between the two sends."""

    offset_ms: float
    gap_ms: float


@dataclass(frozen=True)
class ProbeStats:
    """Loss statistics of a probe run.

    `lost` probes got no reply; `late` ones got it after `late_after_ms`. The outage is the longest sequence of lost or
    late probes times the interval, and `outage_first` is its first sequence number, if any. A dual-stack probe needs a
    reply over each IP version; `families` then has the statistics per version.
    """

    interval_ms: float
    sent: int
    lost: int
    late: int
    outage_ms: float
    outage_first: int | None
    sched_gaps: tuple[SchedulingGap, ...]
    families: Mapping[str, ProbeStats] = field(default_factory=dict)

    @property
    def sched_gap_ms(self) -> float:
        """The longest gap between two probe sends, or 0 if none exceeded twice the probe interval."""
        return max((gap.gap_ms for gap in self.sched_gaps), default=0.0)

    @property
    def gap_in_outage_ms(self) -> float:
        """The longest sender stall that overlaps the outage, and so may have inflated it."""
        if self.outage_first is None:
            return 0.0
        begin_ms = self.outage_first * self.interval_ms
        end_ms = begin_ms + self.outage_ms
        overlapping = (
            g.gap_ms for g in self.sched_gaps if g.offset_ms <= end_ms and g.offset_ms + g.gap_ms >= begin_ms
        )
        return max(overlapping, default=0.0)


def arrivals(sent: int, replies: Iterable[tuple[int, int]]) -> list[int | None]:
    """Return each probe's first reply time in ns, or None. Replies to sequence numbers never sent are ignored."""
    first: list[int | None] = [None] * sent
    for index, stamp_ns in replies:
        if 0 <= index < sent and first[index] is None:
            first[index] = stamp_ns
    return first


def answered_by_all(arrivals_by_family: Iterable[Sequence[int | None]]) -> list[int | None]:
    """Return each probe's latest reply time across IP versions, None if one is missing.

    Raises ValueError if the sequences differ in length.
    """
    return [
        None if any(stamp is None for stamp in stamps) else max(stamp for stamp in stamps if stamp is not None)
        for stamps in zip(*arrivals_by_family, strict=True)
    ]


def answered_in_time(
    sent_ns: Sequence[int], arrived_ns: Sequence[int | None], late_after_ms: float = LATE_AFTER_MS
) -> list[bool]:
    """Return, for each probe, whether its reply arrived within `late_after_ms`."""
    limit_ns = int(late_after_ms * 1e6)
    return [
        arrived is not None and arrived - sent <= limit_ns for sent, arrived in zip(sent_ns, arrived_ns, strict=True)
    ]


def longest_run(good: Sequence[bool]) -> tuple[int | None, int]:
    """Start index and length of the longest run of False, the earliest on a tie; (None, 0) if there is none."""
    best_first: int | None = None
    best_length = length = 0
    for index, ok in enumerate(good):
        length = 0 if ok else length + 1
        if length > best_length:
            best_first, best_length = index - length + 1, length
    return best_first, best_length


def scheduling_gaps(sent_ns: Sequence[int], interval_ms: float) -> tuple[SchedulingGap, ...]:
    """Return the gaps between consecutive probe sends that exceed twice the probe interval."""
    gaps = []
    for earlier, later in pairwise(sent_ns):
        gap_ms = (later - earlier) / 1e6
        if gap_ms > 2 * interval_ms:
            gaps.append(SchedulingGap((earlier - sent_ns[0]) / 1e6, gap_ms))
    return tuple(gaps)


def count(
    sent_ns: Sequence[int],
    arrived_ns: Sequence[int | None],
    interval_ms: float,
    late_after_ms: float = LATE_AFTER_MS,
) -> ProbeStats:
    """Compute a run's statistics from per-probe send and reply times. Raises ValueError if the lengths differ."""
    in_time = answered_in_time(sent_ns, arrived_ns, late_after_ms)
    lost = sum(1 for arrived in arrived_ns if arrived is None)
    first, length = longest_run(in_time)
    late = len(in_time) - sum(in_time) - lost
    return ProbeStats(
        interval_ms, len(sent_ns), lost, late, length * interval_ms, first, scheduling_gaps(sent_ns, interval_ms)
    )


def nearest_rank(values: Sequence[float], percent: float) -> float:
    """The percentile by nearest rank: the smallest value such that at least `percent` % are not above it."""
    if not values:
        raise ValueError("no values to rank")
    ordered = sorted(values)
    rank = -(-len(ordered) * percent // 100)
    return ordered[max(0, int(rank) - 1)]


def median(values: Sequence[float]) -> float:
    """Return the median of `values`; raises ValueError if there are none."""
    if not values:
        raise ValueError("no values to rank")
    ordered = sorted(values)
    middle = len(ordered) // 2
    return ordered[middle] if len(ordered) % 2 else (ordered[middle - 1] + ordered[middle]) / 2
