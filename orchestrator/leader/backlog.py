"""The queue of pools that wait to be reconciled. The cost of an operation does not grow with its length."""

from collections import OrderedDict
from collections.abc import Iterator
from enum import IntEnum

from fsm.keys import MachineId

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
    """Keeps one FIFO of pools per failover group and priority."""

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
