"""Parses the history in an `fsm dump` and checks it against the state machine's invariants."""

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from fsm.invariants import check_epoch_owners, check_epochs_increase, check_transitions
from fsm.keys import MachineId
from fsm.pool.table import POOL
from fsm.records import HistoryEntry
from orchestrator.config.problems import setting

Histories = Mapping[str, Sequence[HistoryEntry]]
"""The transitions of each state machine, oldest first."""
NUMBER = "a whole number, 0 or more"


class Transition(BaseModel):
    """The fields of a history entry that the invariants use."""

    model_config = ConfigDict(strict=True)

    seq: int = setting(..., "Sequence number", allowed=NUMBER, ge=0)
    from_state: str = setting(..., "State before", allowed="the name of a state", alias="from")
    to_state: str = setting(..., "State after", allowed="the name of a state", alias="to")
    event: str = setting(..., "What happened", allowed="the name of an event")
    epoch: int = setting(..., "Epoch after it", allowed=NUMBER, ge=0)
    owner: str | None = setting(..., "Owner after it", allowed="the name of a gateway, or null")
    target: str | None = setting(..., "Where the pool is going", allowed="the name of a gateway, or null")

    def entry(self) -> HistoryEntry:
        """Convert this transition to a `HistoryEntry`. Fields that the invariant checks ignore are left empty."""
        states, holders = (self.from_state, self.to_state), (self.owner, self.target)
        return HistoryEntry(self.seq, *states, self.event, "", {}, self.epoch, *holders, at_ms=0)


class MachineHistory(BaseModel):
    """One state machine and its history."""

    type: str = setting(..., "State machine type", allowed="a string, such as pool")
    name: str = setting(..., "State machine name", allowed="a string")
    history: list[Transition] = setting(..., "Its transitions, oldest first", allowed="a list of transitions")


class Dump(BaseModel):
    """Output of `bgplb fsm dump -o json --history N`."""

    machines: list[MachineHistory] = Field(
        json_schema_extra={"allowed": "a list of machines, each with type, name and history"}
    )

    def histories(self) -> Histories:
        """Return the transitions keyed by state machine ID."""
        return {
            str(MachineId(machine.type, machine.name)): [transition.entry() for transition in machine.history]
            for machine in self.machines
        }


def read(dump: Any) -> Histories:
    """Return each state machine's transitions from `fsm dump` JSON. Raises ValidationError if it is malformed."""
    return Dump.model_validate(dump).histories()


def violations(histories: Histories) -> list[str]:
    """Return the violations of: each epoch has one owner, epochs increase, and every transition is in the table."""
    messages = check_epoch_owners(histories)
    for name, entries in histories.items():
        messages += [*check_epochs_increase(name, entries), *check_transitions(name, entries, POOL.transitions)]
    return messages
