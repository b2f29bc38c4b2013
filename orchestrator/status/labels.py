"""Names pools in messages by their labels."""

from collections.abc import Iterable, Mapping

from fsm.shards import MAX_SPREAD, pool_name, shard_index
from fsm.text import name_list
from orchestrator.status.document import RawStatus
from orchestrator.status.shards import by_shard


def labels_of(status: RawStatus) -> dict[str, str]:
    """Return the pools' labels. Each shard has an empty one, so that `whole_pools` knows of it."""
    labels = {pool_name(pool["name"]): pool["label"] for pool in status["pools"] if pool.get("label")}
    return labels | {shard["name"]: "" for shard in by_shard(pool for pool in status["pools"] if "shards" in pool)}


def whole_pools(names: Iterable[str], labels: Mapping[str, str]) -> set[str]:
    """Return `names` with a pool in the place of its shards, if they are all there."""
    result = set(names)
    for pool in {pool_name(name) for name in result if labels.get(name) == ""}:
        if (shards := labels.keys() & {f"{pool}.{index}" for index in range(MAX_SPREAD)}) <= result:
            result -= shards
            result.add(pool)
    return result


def title_of(name: str, labels: Mapping[str, str]) -> str:
    """Return what a headline calls a pool or a shard."""
    label = labels.get(pool_name(name))
    return name if not label else label if name == pool_name(name) else f"shard {shard_index(name)} of {label}"


def short_names(pools: Iterable[str], labels: Mapping[str, str]) -> str:
    """List pools for a headline. Those with the same label appear once."""
    return name_list({title_of(name, labels) for name in whole_pools(pools, labels)})


def full_names(pools: Iterable[str], labels: Mapping[str, str]) -> str:
    """List pools with both their label and the name that commands take."""
    names = whole_pools(pools, labels)
    return name_list(f"{label} ({name})" if (label := labels.get(pool_name(name))) else name for name in names)
