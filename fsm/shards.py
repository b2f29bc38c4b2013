"""The shards of an active-active pool: one state machine for each share of its clients.

Shard 0 is the pool's own state machine, so it serves all clients wherever the others are unknown. The others are
named POOL.INDEX, which no manifest can be. Their specs are derived and never stored.
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # `bgplb status` imports this module, and the records are slow to load
    from fsm.records import PoolSpec

MAX_SPREAD = 16
SHARDS_CAPABILITY = "shards"
"""The capability of an edge agent that can divide a pool's clients."""

_INDICES = {str(index): index for index in range(1, MAX_SPREAD)}


def shard_name(pool: str, index: int) -> str:
    """Return the name of a shard's state machine."""
    return f"{pool}.{index}" if index else pool


def shard_index(name: str) -> int:
    """Return the shard that the state machine `name` stands for; 0 for a pool's own."""
    return _INDICES.get(name.rpartition(".")[2], 0) if "." in name else 0


def pool_name(name: str) -> str:
    """Return the pool that a state machine or a `shard_label` belongs to."""
    return name.rpartition(".")[0] if shard_index(name) else machine_name(name)


def shard_label(name: str) -> str:
    """Return what users call the state machine `name` of an active-active pool: shard 0 is POOL.0."""
    return name if shard_index(name) else f"{name}.0"


def machine_name(label: str) -> str:
    """Undo `shard_label`."""
    return label.removesuffix(".0")


def selects(subject: str | None, name: str) -> bool:
    """Whether a user who names this pool or shard, or none, means the state machine `name`."""
    return subject is None or subject in (name, pool_name(name), shard_label(name))


def shard_names(spec: PoolSpec) -> list[str]:
    """Return the state machines of the pool that `spec` belongs to, by index."""
    return [shard_name(pool_name(spec.name), index) for index in range(spec.spread)]


def shard_specs(pool: PoolSpec, existing: Iterable[str]) -> Iterator[PoolSpec]:
    """Yield a spec for each shard, with the `spread` that is in force. Surplus `existing` ones are deleted."""
    needs_one_owner = pool.session_addresses or pool.locator
    first = replace(pool, spread=1 if needs_one_owner else min(pool.spread, MAX_SPREAD))
    names = shard_names(first)
    yield from (replace(first, name=name) for name in names)
    for name in existing:
        if name not in names:
            yield replace(first, name=name, deleted=True, deleted_by=f"spread is {first.spread}")
