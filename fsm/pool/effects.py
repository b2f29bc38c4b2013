"""The store writes that a state machine step requests, and the outcomes of committing them."""

from dataclasses import dataclass, field
from enum import StrEnum

from fsm.keys import Key


@dataclass(frozen=True, slots=True)
class Write:
    """Set `key` to `value`. None deletes the key."""

    key: Key
    value: object | None


class FailureKind(StrEnum):
    """Whether a failed write is worth retrying."""

    RETRYABLE = "retryable"
    PERMANENT = "permanent"


@dataclass(frozen=True, slots=True)
class Committed:
    """All writes of a step were committed to etcd at `revision`."""

    machine: str
    epoch: int
    seq: int
    revision: int


@dataclass(frozen=True, slots=True)
class Failed:
    """None of a step's writes were committed to etcd."""

    machine: str
    epoch: int
    seq: int
    kind: FailureKind
    reason: str
    conflict: bool = field(default=False, compare=False)
    """Whether a guard of the transaction failed."""


Outcome = Committed | Failed
