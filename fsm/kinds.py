"""Maps an EIPPool spec to its state machine.

`Kind` and `KINDS` are kept for compatibility with earlier releases. bgplb itself does not read them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from fsm.desired import Key, pool_desired
from fsm.places import MachineId
from fsm.pool_view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePool, NodePool, PoolRecord, PoolSpec


@dataclass(frozen=True, slots=True)
class Kind:
    """A type of state machine: its manifest kind, its input class, and how agents' desired state is derived."""

    spec_kind: str
    view: type[PoolView]
    desired: Callable[[PoolRecord, PoolSpec, EdgeGatewaySpec], Mapping[Key, EdgePool | NodePool]]


KINDS = {"pool": Kind("EIPPool", PoolView, pool_desired)}
"""By the type name used in etcd keys."""


def machine_of(spec_kind: str, name: str) -> MachineId | None:
    """Return the ID of the state machine for the EIPPool `name`; None for any other manifest kind."""
    return MachineId("pool", name) if spec_kind == "EIPPool" else None
