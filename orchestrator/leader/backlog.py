"""The queue of pools that wait to be reconciled, and the deadlines that add pools to it."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sized
from enum import IntEnum

from fsm.keys import MachineId
from fsm.records import PoolRecord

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
