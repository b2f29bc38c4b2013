"""Schedules the pools to reconcile: their queue, the deadlines that add pools to it, and the delays after a failure."""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sized
from dataclasses import dataclass, replace
from enum import IntEnum
from logging import WARNING

from fsm.keys import MachineId
from fsm.records import PoolRecord
from orchestrator.leader.transactions import Batch
from orchestrator.store.cache import Job

LOW_PRIORITY_QUOTA = 4
"""Pools taken in each pass from every priority below the highest one that has any."""


class Priority(IntEnum):
    """Why a pool waits. Lower values are served first."""

    MOVED = 0
    """An edge has failed it over, and its record does not name the new owner yet."""
    CHANGED = 1
    RECORDED = 2
    """Its failover is complete and recorded, and only its agents have yet to be told."""
    PERIODIC = 3


_Queue = OrderedDict[MachineId, None]


class Backlog:
    """Keeps one FIFO of pools per failover group and priority.

    The cost of an operation does not grow with its length.
    """

    def __init__(self) -> None:
        self._queues: dict[str, tuple[_Queue, ...]] = {}
        self._waiting: dict[MachineId, tuple[str, Priority]] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[MachineId]:
        return iter(self._waiting)

    def add(self, machine: MachineId, group: str, priority: Priority) -> None:
        """Queue a pool. One that already waits keeps its position, unless its priority rises."""
        if (before := self._waiting.get(machine)) is not None:
            if before[1] <= priority:
                return
            del self._queues[before[0]][before[1]][machine]
        if group not in self._queues:
            self._queues[group] = tuple(OrderedDict() for _ in Priority)
        self._queues[group][priority][machine] = None
        self._waiting[machine] = group, priority

    def take(self, count: int) -> list[MachineId]:
        """Remove and return about `count` pools: an equal share from each group, most urgent and longest-waiting first.

        A flapping edge keeps requeuing all pools of its group, which must not starve the other groups. RECORDED pools
        wait while MOVED ones fill the share, and then count as CHANGED.
        """
        self._queues = {group: queues for group, queues in self._queues.items() if any(queues)}
        share = max(count // max(len(self._queues), 1), 1)
        taken: list[MachineId] = []
        for group, queues in self._queues.items():
            moved, changed, recorded, periodic = queues
            # An agent's work for an update grows with all its pools, so a trickle of updates would keep it busy.
            for machine in list(recorded) if len(moved) < share else ():
                self.add(machine, group, Priority.CHANGED)
            top, *lower = filter(None, (moved, changed, periodic))
            fits = sum(map(len, queues)) <= share
            limits = [min(len(queue), share if fits else LOW_PRIORITY_QUOTA) for queue in lower]
            for queue, limit in zip((top, *lower), (max(share - sum(limits), 1), *limits), strict=True):
                taken += [queue.popitem(last=False)[0] for _ in range(min(limit, len(queue)))]
        for machine in taken:
            del self._waiting[machine]
        return taken

    def clear(self) -> None:
        self._queues.clear()
        self._waiting.clear()


MOVES_WITHOUT_GRACE = 100
GRACE_PER_MOVE_S = 0.005
"""Each pool in transition beyond MOVES_WITHOUT_GRACE extends all deadlines by this much.

The leader, etcd and the agents handle pools one after another. A step that only waits in their queues has not failed,
and trying another gateway would add to the queues.
"""
POOLS_WITHOUT_GRACE = 1000
GRACE_PER_POOL_S = 0.001
"""The same for each pool beyond POOLS_WITHOUT_GRACE, moving or not: an agent reads all of them back after a change."""
GRACE_HOLD_S = 10.0
"""How long after its own length a grace period still applies: the last pools of a mass move have waited longest."""
SCAN_PAUSE_PER_POOL_S = 0.00005


class Deadlines:
    """Finds the pools whose deadline or flap damping has ended, and extends deadlines while many pools move at once.

    Scans `timed`, a live view of the records that have a deadline or a back-off. `pools` is one of all.
    """

    def __init__(self, timed: Mapping[MachineId, PoolRecord], pools: Sized) -> None:
        self._timed, self._pools = timed, pools
        self._scanned_s = 0.0
        self._grace_until_s = 0.0
        self.grace_s = 0.0
        """The time by which all deadlines are extended."""

    def due(self, now: float) -> set[MachineId]:
        """Return the pools whose state has timed out, or whose back-off ended since the last scan.

        With many records some calls skip the scan, so that a mass move does not take quadratic time.
        """
        if 0 <= now - self._scanned_s < (len(self._timed) - MOVES_WITHOUT_GRACE) * SCAN_PAUSE_PER_POOL_S:
            return set()
        before, self._scanned_s = self._scanned_s, now
        deadlines = {machine: r.deadline_s for machine, r in self._timed.items() if r.deadline_s is not None}
        needed_s = max(len(deadlines) - MOVES_WITHOUT_GRACE, 0) * GRACE_PER_MOVE_S
        needed_s += max(len(self._pools) - POOLS_WITHOUT_GRACE, 0) * GRACE_PER_POOL_S
        if needed_s >= self.grace_s or now >= self._grace_until_s:
            self.grace_s, self._grace_until_s = needed_s, now + needed_s + GRACE_HOLD_S
        expired = {machine for machine, deadline_s in deadlines.items() if deadline_s + self.grace_s <= now}
        damped = ((machine, r) for machine, r in self._timed.items() if r.backoff_ms and r.moves_s)
        return expired | {machine for machine, r in damped if before < r.moves_s[-1] + r.backoff_ms / 1000 <= now}


RETRY_DELAY_S = 1.0
"""The retry delay in seconds. It is short because the cause may be transient and a retry is cheap."""


@dataclass(frozen=True, slots=True)
class _Failure:
    reason: str
    until_s: float
    retried: bool = False


class Backoff:
    """Tracks failures and retry times per subject: a pool, or another store key (see `subject_of`).

    The delays keep a pool that fails to reconcile or commit from blocking the others.
    """

    def __init__(self, log: Callable[..., None]) -> None:
        self._log = log
        self._failures: dict[Hashable, _Failure] = {}
        self._logged: dict[Hashable, str] = {}
        """The last failure logged for each subject, until it succeeds."""

    def record_failure(self, subject: Hashable, reason: str, now: float, *, internal: bool = False) -> None:
        """Delay the retry of `subject`, and log the failure unless it repeats. `internal` adds the traceback."""
        if self._logged.get(subject) != reason:
            extra = {"exc_info": True} if internal else {}
            self._log(
                "reconcile failed; retrying every second", level=WARNING, subject=str(subject), reason=reason, **extra
            )
        self._logged[subject] = reason
        self._failures[subject] = _Failure(reason, now + RETRY_DELAY_S)

    def record_success(self, subject: Hashable) -> None:
        if self._logged.pop(subject, None) is not None:
            self._failures.pop(subject, None)
            self._log("reconcile succeeded again", subject=str(subject))

    def is_waiting(self, subject: Hashable, now: float) -> bool:
        failure = self._failures.get(subject)
        return failure is not None and now < failure.until_s

    def due(self, now: float) -> set[Hashable]:
        """Return the failed pools and store keys whose retry delay has just ended, and drop obsolete failures.

        A non-empty result also includes the jobs that write keys other than a pool's.
        """
        ended = {subject: failure for subject, failure in self._failures.items() if failure.until_s <= now}
        subjects = {subject for subject, failure in ended.items() if not failure.retried}
        for subject, failure in ended.items():
            if not failure.retried:
                self._failures[subject] = replace(failure, retried=True)  # reported until it succeeds
            elif failure.until_s + RETRY_DELAY_S <= now:
                del self._failures[subject]  # no retry followed, so the work is no longer needed
                self._logged.pop(subject, None)
        return {*subjects, Job.CONFIG, Job.REQUESTS} if subjects else set()

    def problems(self) -> list[str]:
        """Return one status message for each pool, store key or request that fails to reconcile."""
        return [f"{subject}: reconcile failed: {failure.reason}" for subject, failure in self._failures.items()]


def subject_of(batch: Batch) -> Hashable:
    """Return the name under which a batch's failures are tracked: its state machine, or else its first write's key."""
    if batch.machine or not batch.writes:
        return batch.machine
    key = batch.writes[0].key
    return "/".join(str(getattr(key, field)) for field in key.__slots__) or type(key).__name__
