"""Shows an active-active pool as one pool with `shards`, and takes it apart again for the rules that judge an owner."""

from collections.abc import Iterable, Iterator, Sequence
from typing import cast

from fsm.health.served import is_unplaced, overall_state
from fsm.shards import pool_name, shard_index, shard_label
from fsm.types import PoolState
from orchestrator.status.document import GatewayStatus, PoolStatus, RawStatus

_COMMON = ("port_mappings", "forwards", "outbound", "label", "optional", "health_check_spec", "traffic", "spread")
"""The keys that a shard's entry leaves to its pool's."""


def nest_shards(status: RawStatus) -> RawStatus:
    """Turn a status with an entry for each state machine into one with an entry for each pool, in place."""
    others: dict[str, list[PoolStatus]] = {}
    for each in status["pools"]:
        if shard_index(each["name"]) and each["state"] != PoolState.TERMINATING and each["prefixes"]:
            others.setdefault(pool_name(each["name"]), []).append(each)
    status["pools"] = [pool for pool in status["pools"] if not shard_index(pool["name"])]
    spread = [pool for pool in status["pools"] if pool["name"] in others]
    for pool in spread:
        _add_shards(pool, sorted(others[pool["name"]], key=lambda each: shard_index(each["name"])))
    for gateway in status["gateways"]:
        gateway["carries"] = sorted(set(map(pool_name, gateway["carries"])))
        if names := [each["name"] for pool in spread for each in pool["shards"] if each["owner"] == gateway["name"]]:
            gateway["shards"] = names
    return status


def _add_shards(pool: PoolStatus, others: Sequence[PoolStatus]) -> None:
    own = ({key: value for key, value in each.items() if key not in _COMMON} for each in (pool, *others))
    pool["shards"] = [cast(PoolStatus, each | {"name": shard_label(str(each["name"]))}) for each in own]
    shards = by_shard([pool])
    pool["state"] = overall_state([each["state"] for each in shards])
    pool["conditions"] = list({x["type"]: x for each in reversed(shards) for x in each["conditions"]}.values())
    if not all(each.get("observed", True) for each in shards):
        pool["observed"] = False


def by_shard(pools: Iterable[PoolStatus]) -> list[PoolStatus]:
    """Return `pools` with each active-active one replaced by those of its shards that have clients."""
    result = []
    for pool in pools:
        if "shards" not in pool:
            result.append(pool)
            continue
        common = {key: value for key, value in pool.items() if key in _COMMON}
        placed = (each for each in pool["shards"] if not is_unplaced(each["name"], each["state"], each["owner"]))
        result += [cast(PoolStatus, common | each) for each in placed]
    return result


def owners_of(pool: PoolStatus) -> list[str]:
    return sorted({each["owner"] for each in pool.get("shards", [pool]) if each["owner"]})


def with_shards(pools: Iterable[str], shards: Sequence[str]) -> list[str]:
    """Return `pools` with `shards` in the place of those that they belong to."""
    return sorted({*pools, *shards} - set(map(pool_name, shards)))


def carried_by(gateway: GatewayStatus) -> list[str]:
    return with_shards(gateway["carries"], gateway.get("shards", ()))


def spread_notes(pool: PoolStatus) -> Iterator[str]:
    """Yield why a pool uses fewer gateways than it asks for."""
    if "shards" not in pool or any(each["target"] for each in pool["shards"]):
        return
    shards = by_shard([pool])
    owners = [each["owner"] for each in shards if each["owner"]]
    if owners and len(shards) < len(pool["shards"]):
        yield f"only {len(shards)} of {len(pool['shards'])} shards are placed; {owners[0]} gets the others' clients"
    for owner in sorted({owner for owner in owners if owners.count(owner) > 1}):
        yield f"{owners.count(owner)} of {len(pool['shards'])} shards share {owner}"


def spread_pools(machines: Iterable[str]) -> set[str]:
    """Return the pools that have further shards among these state machines."""
    return {pool_name(name) for name in machines if shard_index(name)}


def shard_keys(name: str) -> dict[str, str | int]:
    """Return the keys that identify a shard's state machine in `fsm dump`."""
    return {"pool": pool_name(name), "shard": shard_index(name)}
