"""Describes the connections that remain with the pools' former owners after planned moves. No I/O."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fsm.text import name_list
from orchestrator.status.document import FormerOwnerStatus, PoolStatus
from orchestrator.status.shards import by_shard
from orchestrator.status.units import count


class Remainder(NamedTuple):
    """What one gateway still answers for `pools`. `connections` is None until the edges have counted them all."""

    gateway: str
    pools: tuple[str, ...]
    connections: int | None
    until: str
    """When the last of them is reset at the latest, in ISO 8601."""

    @property
    def amount(self) -> str:
        return "open connections" if self.connections is None else count(self.connections, "open connection")

    def __str__(self) -> str:
        until = f"{self.until[:16].replace('T', ' ')} UTC"
        return f"{self.gateway} still answers {self.amount} of {name_list(self.pools)}, until {until} at the latest"


def remainders(by_pool: Mapping[str, Iterable[FormerOwnerStatus]]) -> list[Remainder]:
    """Sum up the pools' former owners by gateway."""
    by_gateway: dict[str, dict[str, FormerOwnerStatus]] = {}
    for pool, formers in sorted(by_pool.items()):
        for former in formers:
            by_gateway.setdefault(former["gateway"], {})[pool] = former
    result = []
    for gateway, pools in sorted(by_gateway.items()):
        counts = [each["connections"] for each in pools.values()]
        total = None if None in counts else sum(filter(None, counts))
        result.append(Remainder(gateway, tuple(pools), total, max(each["until"] for each in pools.values())))
    return result


def counted_remainders(pools: Iterable[PoolStatus]) -> list[Remainder]:
    """Return the remainders in a status, without the former owners that are not known to have a connection."""
    return remainders(
        {pool["name"]: [x for x in pool.get("former_owners", ()) if x["connections"]] for pool in by_shard(pools)}
    )
