"""The types of resource that one gateway owns at a time. They share the transition table of `fsm.pool.table`.

To add a type, add an entry to `KINDS`: the leader, the store and `fsm dump` read it from there.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from fsm.keys import MachineId
from fsm.pool.desired import AgentId, pool_desired
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePool, NodePool, PoolRecord, PoolSpec


@dataclass(frozen=True, slots=True)
class MachineType:
    """A type of state machine: its manifest kind, its input class, and how agents' desired state is derived."""

    spec_kind: str
    view: type[PoolView]
    desired: Callable[[PoolRecord, PoolSpec, EdgeGatewaySpec], Mapping[AgentId, EdgePool | NodePool]]


KINDS = {"pool": MachineType("EIPPool", PoolView, pool_desired)}
"""By the type name used in etcd keys."""


def machine_of(spec_kind: str, name: str) -> MachineId | None:
    """Return the ID of the state machine for a spec; None for a kind that has none, such as EdgeGateway."""
    for type_, kind in KINDS.items():
        if kind.spec_kind == spec_kind:
            return MachineId(type_, name)
    return None
