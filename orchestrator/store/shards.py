"""The store cache's index of active-active pools and their shards."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType

from fsm.keys import MachineId
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.shards import pool_name, shard_specs


@dataclass(frozen=True, slots=True)
class ShardIndex:
    """`specs` has the spec of every pool state machine, and `machines` those of each pool that has several."""

    specs: Mapping[str, PoolSpec]
    machines: Mapping[str, frozenset[MachineId]] = field(default_factory=dict)


def index_shards(
    pools: Mapping[str, PoolSpec],
    recorded: set[str],
    groups: Mapping[str, EdgeGatewaySpec],
) -> ShardIndex:
    """Derive the shards of the stored `pools`. `recorded` names those, but for shard 0, that have a record."""
    existing: dict[str, list[str]] = {name: [] for name, pool in pools.items() if pool.spread > 1}
    for name in sorted(recorded):
        existing.setdefault(pool_name(name), []).append(name)
    if not existing:
        return ShardIndex(pools)
    specs, machines = dict(pools), {}
    for name, shards in existing.items():
        # A store may hold shards whose pool is gone. Any group will do to remove them.
        pool = pools.get(name) or PoolSpec(name, "", (), min(groups, default=""), deleted=True)
        derived = {spec.name: spec for spec in shard_specs(pool, shards)}
        specs |= derived if name in pools else {shard: derived[shard] for shard in shards}
        machines[name] = frozenset(MachineId("pool", shard) for shard in derived)
    return ShardIndex(MappingProxyType(specs), machines)
