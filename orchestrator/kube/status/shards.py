"""Combines the shards of an active-active pool into the status of its EIPPool and RouteAdvertisement."""

from collections.abc import Mapping, Sequence

from fsm.health.served import availability_of
from fsm.records import PoolRecord
from fsm.shards import shard_label
from fsm.text import name_list
from orchestrator.kube.api.resources import Json

_GOOD_IF_TRUE = ("Ready", "Advertised")


def combined_conditions(by_shard: Mapping[str, Sequence[Json]], owners: str) -> list[Json]:
    """Return the worst condition of each type. Its message names the shards that have it, unless all do."""
    by_type: dict[str, dict[str, Json]] = {}
    for name, conditions in by_shard.items():
        for each in conditions:
            by_type.setdefault(each["type"], {})[name] = each
    return [_worst(conditions, len(by_shard), owners) for conditions in by_type.values()]


def _worst(conditions: Mapping[str, Json], shards: int, owners: str) -> Json:
    bad = {name: x for name, x in conditions.items() if (x["status"] == "True") != (x["type"] in _GOOD_IF_TRUE)}
    first = next(iter((bad or conditions).values()))
    if not bad:
        return first | {"message": f"its shards are on {owners}"} if first["type"] in _GOOD_IF_TRUE else first
    alike = [shard_label(name) for name, each in bad.items() if each["reason"] == first["reason"]]
    return first if len(alike) == shards else first | {"message": f"{name_list(alike)}: {first['message']}"}


def owners_text(shards: Sequence[PoolRecord]) -> str:
    return ",".join(sorted({each.owner for each in shards if each.owner}))


def pool_shard(record: PoolRecord) -> Json:
    """Return an entry of an EIPPool's `status.shards`."""
    entry = {"name": shard_label(record.name), "state": availability_of(record).reason}
    return entry | {"owner": record.owner} if record.owner else entry
