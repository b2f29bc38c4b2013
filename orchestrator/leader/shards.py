"""Adds to a shard's view what `fsm.pool.balance` needs to know about the rest of its pool."""

from collections.abc import Mapping
from dataclasses import replace

from fsm.pool.view import PoolView
from fsm.records import PoolSpec
from fsm.shards import shard_names
from orchestrator.store.cache import StoreCache


class ShardTracker:
    """Remembers since when each gateway has been ready for each shard, which includes the pool's health check."""

    def __init__(self, cache: StoreCache) -> None:
        self._cache = cache
        self._specs: Mapping[str, PoolSpec] = {}
        self._ready_since_s: dict[str, dict[str, float]] = {}

    def extended(self, view: PoolView, spec: PoolSpec) -> PoolView:
        if (specs := self._cache.specs_of("pool")) is not self._specs:
            known = self._ready_since_s.items()
            self._specs, self._ready_since_s = specs, {name: each for name, each in known if name in specs}
        before, records = self._ready_since_s.pop(spec.name, {}), self._cache.pools
        if spec.spread == 1:
            return view
        ready = {name: before.get(name, view.now_s) for name, gateway in view.gateways.items() if gateway.ready}
        self._ready_since_s[spec.name] = ready
        siblings = tuple(records[name] for name in shard_names(spec) if name != spec.name and name in records)
        return replace(view, siblings=siblings, ready_since_s=ready)
