"""Tracks where each pool may be, and when it returns from a backup gateway."""

from collections.abc import Collection, Mapping

from fsm.pool._failback import Failback, FailureHistory
from fsm.pool._homes import home_of
from fsm.pool._placement import Placement, placement_of
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePoolReport, PoolRecord, PoolSpec
from fsm.shards import pool_name
from orchestrator.leader._pool_timers import PoolTimers
from orchestrator.store.cache import StoreCache


class PlacementTracker:
    """The failures that lengthen a hold-down are those that this leader has seen."""

    def __init__(self, cache: StoreCache, timers: PoolTimers) -> None:
        self._cache, self._timers = cache, timers
        self._failures: dict[str, FailureHistory] = {}
        self._specs: object = None

    def placement(
        self, spec: PoolSpec, group: EdgeGatewaySpec, record: PoolRecord | None, reports: Collection[EdgePoolReport]
    ) -> Placement:
        """All shards of a pool have the home of the first."""
        first = self._cache.pools.get(pool_name(spec.name), record) if spec.spread > 1 else record
        routed_to = (report.owner for report in reports if report.owner and not report.removed)
        return placement_of(spec, group, home_of(spec, group, first, routed_to), record, reports)

    def failback(self, view: PoolView, spec: PoolSpec, group: EdgeGatewaySpec) -> Mapping[str, Failback]:
        """Return the hold-down of each gateway, or nothing if the pool has no backup."""
        if (specs := self._cache.specs_of("pool")) is not self._specs:
            self._specs, self._failures = specs, {name: x for name, x in self._failures.items() if name in specs}
        if not view.placement.tiers:
            self._timers.stop(spec.name, "failback")
            self._failures.pop(spec.name, None)
            return {}
        names = (name for name, gateway in view.gateways.items() if gateway.usable)
        usable = self._timers.track(spec.name, "failback", names, view.now_s)
        if spec.name not in self._failures:  # the order is new, so a gateway that has long been ready need not wait
            usable.update((name, since_s) for name, since_s in view.ready_since_s.items() if name in usable)
        history = self._failures.setdefault(spec.name, FailureHistory())
        return history.update(view.gateways, usable, group.failback_delay_s, view.now_s)
