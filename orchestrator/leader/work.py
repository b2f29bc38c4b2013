"""The work that waits for the leader's next reconcile pass."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from fsm.keys import MachineId
from orchestrator.store.cache import Job

ALL_WORK = frozenset({Job.CONFIG, Job.REQUESTS, Job.ALL_POOLS})
RESYNC = frozenset({Job.CONFIG, Job.REQUESTS, Job.PERIODIC})
"""Like ALL_WORK, but pools that have changed go first."""


@dataclass(slots=True)
class WorkSet:
    """The pools and the other jobs that are due."""

    pools: set[MachineId] = field(default_factory=set)
    jobs: set[Job] = field(default_factory=set)

    def add(self, items: Iterable[MachineId | Job]) -> None:
        for item in items:
            if isinstance(item, Job):
                self.jobs.add(item)
            else:
                self.pools.add(item)

    def take(self) -> WorkSet:
        """Remove and return all work."""
        taken, self.pools, self.jobs = WorkSet(self.pools, self.jobs), set(), set()
        return taken
