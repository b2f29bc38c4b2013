"""Atomic batches of the leader's writes."""

from dataclasses import dataclass

from fsm.keys import CounterKey, MachineId, MachineKey
from fsm.pool.effects import Write
from fsm.records import ServiceChange


@dataclass(frozen=True, slots=True)
class Batch:
    """Writes that are committed atomically.

    `machine` is the state machine being updated, if any; its record must still be at `base_revision` (0 if absent).
    `more` means that some writes did not fit or can wait, so the state machine must be reconciled again.
    """

    writes: tuple[Write, ...]
    machine: MachineId | None = None
    base_revision: int = 0
    epoch: int = 0
    seq: int = 0
    more: bool = False
    unchanged: tuple[tuple[str, int], ...] = ()
    """Other keys that must still be at these revisions (0: absent)."""
    service_change: ServiceChange | None = None
    """What the batch adds to the history of the pool's service, to be logged once it is committed."""

    @property
    def last_epoch(self) -> int:
        """The highest epoch that the batch allocates or reserves for failovers; 0 if none."""
        allocated = (write.value for write in self.writes if isinstance(write.key, CounterKey))
        return max((epoch for epoch in allocated if isinstance(epoch, int)), default=0)

    @property
    def deletes_record(self) -> bool:
        return any(isinstance(write.key, MachineKey) and write.value is None for write in self.writes)
