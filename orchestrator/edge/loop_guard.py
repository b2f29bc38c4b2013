"""Keeps packets for the rest of a routed prefix from bouncing between the edge and its provider until they expire.

    32764  iif UPLINK to AGGREGATE lookup main suppress_prefixlength 0
    32765  iif UPLINK to AGGREGATE blackhole

So any route but the default one still counts. A route that discards would not do: a routing daemon could announce it,
and it would stop the edge's own packets too.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from itertools import islice

from dataplane.diff import delete_rules
from dataplane.errors import DataplaneError
from dataplane.model import LAST_RULES, TABLE_MAIN, KernelState, Rule, canonical
from dataplane.netlink.lookup import CLIENTS, RouteLookup
from fsm.overlap import aggregate, intersects, span
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.edge.controller import EdgePoolController

MAX_SAMPLES = 8
"""How many of an aggregate's gaps between its pools are looked up."""
_PASS, _DISCARD = LAST_RULES


class LoopGuard(Controller):
    """Has rules only while the default route takes some of an aggregate, because rules slow every route lookup."""

    def __init__(self, pools: EdgePoolController, namespace: str | None = None) -> None:
        self._pools, self._lookup = pools, RouteLookup(namespace)
        self._desired = DesiredState()

    async def prepare(self) -> None:
        config = self._pools.state.base
        rules = set[Rule]()
        for prefix, samples in _samples(config.aggregates, config.accept).items():
            for uplink in self._uplinks_taking(samples):
                family = canonical(prefix)[1]
                rules.add(Rule(family, _PASS, TABLE_MAIN, to=prefix, iif=uplink, min_prefix_length=1))
                rules.add(Rule(family, _DISCARD, 0, to=prefix, iif=uplink, blackhole=True))
        self._desired = DesiredState(KernelState(rules=frozenset(rules)))

    def _uplinks_taking(self, addresses: Iterable[str]) -> Iterator[str]:
        """Yield the interface for each address that is routed like a client on the internet."""
        for address in addresses:
            hop = self._lookup.own_route(address)
            is_default = hop and hop == self._lookup.own_route(CLIENTS[span(address)[0]][0])
            if hop and is_default and (device := self._lookup.device(hop)):
                yield device

    def desired_state(self) -> DesiredState:
        return self._desired

    async def close(self) -> None:
        """Remove the rules, since the previous release would do so in an order that drops the pools' packets."""
        with suppress(DataplaneError):
            await self._pools.runtime.kernel.netlink.apply(delete_rules(self._desired.kernel.rules))
        self._lookup.close()


@lru_cache(maxsize=1)
def _samples(aggregates: tuple[str, ...], prefixes: tuple[str, ...]) -> dict[str, list[str]]:
    """Return addresses of each aggregate that may lack a route, as do those of a pool without an owner."""
    blocks = [span(each) for each in aggregate(prefixes)] if aggregates else []
    return {each: list(islice(_middles(each, blocks), MAX_SAMPLES)) for each in aggregates}


def _middles(prefix: str, blocks: Iterable[tuple[int, int, int]]) -> Iterator[str]:
    """Yield the middle address of each gap that the sorted `blocks` leave in `prefix`, and then that of `prefix`."""
    version, first, last = whole = span(prefix)
    kind, start = IPv4Address if version == 4 else IPv6Address, first
    for _, low, high in (*(each for each in blocks if intersects(each, whole)), (version, last + 1, last + 1)):
        if low > start:
            yield str(kind((start + low) // 2))
        start = high + 1
    yield str(kind((first + last) // 2))
