"""Keeps the shards of a pool evenly divided among the gateways, with as few moves as possible."""

from collections import Counter
from collections.abc import Sequence

from fsm.pool.events import MoveReason
from fsm.records import PoolRecord
from fsm.shards import shard_index
from fsm.types import SETTLED, PoolState

REBALANCE_AFTER_S = 30.0
"""How long a gateway must have been ready for a shard before that moves there only to even the load."""


def shards_per_gateway(shards: Sequence[PoolRecord]) -> Counter[str | None]:
    """Count the shards that each gateway has, or is about to get."""
    return Counter(shard.target or shard.owner for shard in shards)


def crowding(shards: Sequence[PoolRecord]) -> int:
    """Return a number that falls with every move that divides the shards more evenly."""
    return sum(count * count for count in shards_per_gateway(shards).values())


def arrival(record: PoolRecord) -> tuple[int, ...]:
    """Return a sort key for when a shard last moved. The epoch alone will not do: a plan's is reserved in advance."""
    return tuple(value if isinstance(value := record.last_move.get(key), int) else 0 for key in ("started_ms", "epoch"))


def least_loaded_first(record: PoolRecord, siblings: Sequence[PoolRecord], gateways: Sequence[str]) -> tuple[str, ...]:
    """Sort `gateways` by the other shards that they would have if this one's owner failed. Equals keep their order."""
    load = shards_per_gateway(siblings)
    earlier = (each for each in siblings if shard_index(each.name) < shard_index(record.name))
    load.update(each.standby for each in earlier if each.owner == record.owner and not each.target)
    return tuple(sorted(gateways, key=load.__getitem__))


def awaits_siblings(record: PoolRecord, siblings: Sequence[PoolRecord]) -> bool:
    """Whether a new shard must wait. Shards are placed in order, and none takes clients from a held one."""
    index = shard_index(record.name)
    earlier = (each for each in siblings if shard_index(each.name) < index and each.state != PoolState.HELD)
    return sum(bool(each.owner or each.target) for each in earlier) < index


def load_gain(record: PoolRecord, siblings: Sequence[PoolRecord], target: str | None) -> int:
    """Return how many fewer shards this one would share a gateway with at `target`."""
    load = shards_per_gateway(siblings)
    return load[record.owner] - load[target]


def is_next_to_move(record: PoolRecord, siblings: Sequence[PoolRecord]) -> bool:
    """Whether this is the one shard that may move to even the load: the last to arrive on the busiest gateway.

    The shards that a failure did not touch thus keep their connections. What an operator has placed stays.
    """
    shards = sorted((record, *siblings), key=arrival)
    if any(each.state not in SETTLED for each in shards):
        return False
    load, latest = shards_per_gateway(shards), {each.owner: each for each in shards}
    movable = (each for each in latest.values() if not _is_pinned(each))
    return max(movable, key=lambda each: (load[each.owner], arrival(each)), default=None) is record


def _is_pinned(record: PoolRecord) -> bool:
    return record.state == PoolState.HELD or record.move_reason in (MoveReason.REQUESTED, MoveReason.REQUESTED_ALONE)
