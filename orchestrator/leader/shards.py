"""Adds to a shard's view what `fsm.pool.balance` needs to know about the rest of its pool."""

from dataclasses import replace

from fsm.keys import MachineId
from fsm.pool.view import PoolView
from fsm.records import PoolRecord, PoolSpec
from fsm.shards import MAX_SPREAD, pool_name, shard_name, shard_names
from orchestrator.leader.placement import PoolTimers
from orchestrator.store.cache import StoreCache


class ShardTracker:
    """Remembers since when each gateway has been ready for each shard, which includes the pool's health check."""

    def __init__(self, cache: StoreCache, timers: PoolTimers | None) -> None:
        self._cache = cache
        self._timers = timers or PoolTimers(cache)

    def extended(self, view: PoolView, spec: PoolSpec) -> PoolView:
        if self._cache.shards_of([MachineId("pool", spec.name)]) and not spec.deleted:
            view = replace(view, departing=self._departing(spec))
        if spec.spread == 1:
            self._timers.stop(spec.name, "shard")
            return view
        names = (name for name, gateway in view.gateways.items() if gateway.ready)
        ready = self._timers.track(spec.name, "shard", names, view.now_s)
        records = self._cache.pools
        siblings = tuple(records[name] for name in shard_names(spec) if name != spec.name and name in records)
        return replace(view, siblings=siblings, ready_since_s=ready)

    def _departing(self, spec: PoolSpec) -> tuple[PoolRecord, ...]:
        """Their records are deleted in the pass that first gets here."""
        names = (shard_name(pool_name(spec.name), index) for index in range(spec.spread, MAX_SPREAD))
        return tuple(filter(None, map(self._cache.pools.get, names)))
