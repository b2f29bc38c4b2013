"""Tracks where each pool may be, and when it returns from a backup gateway."""

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import chain

from fsm.pool.desired import NODE
from fsm.pool.homes import home_of
from fsm.pool.placement import Failback, FailureHistory, Placement, carriers_of, placement_of
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePoolReport, PoolRecord, PoolSpec
from fsm.shards import pool_name
from fsm.types import Heartbeat
from orchestrator.leader.pool_timers import PoolTimers
from orchestrator.store.cache import StoreCache

LEARNING_S = 15.0
"""How long a new pool waits for the LAN of a gateway that has just started. A survey takes a few seconds."""


class PlacementTracker:
    """The failures that lengthen a hold-down are those that this leader has seen."""

    def __init__(self, cache: StoreCache, timers: PoolTimers) -> None:
        self._cache, self._timers = cache, timers
        self._failures: dict[str, FailureHistory] = {}
        self._specs: object = None

    def placement(
        self,
        spec: PoolSpec,
        group: EdgeGatewaySpec,
        record: PoolRecord | None,
        reports: Collection[EdgePoolReport],
        now: float,
    ) -> Placement:
        """All shards of a pool have the home of the first, and the gateways get their desired state from that one."""
        first = self._cache.pools.get(pool_name(spec.name), record) if spec.spread > 1 else record
        routed_to = (report.owner for report in reports if report.owner and not report.removed)
        home = home_of(spec, group, first, routed_to, partial(self._is_learning, group, now))
        return placement_of(spec, group, home, chain(carriers_of(record, reports), self._shards_carriers(spec, group)))

    def _shards_carriers(self, spec: PoolSpec, group: EdgeGatewaySpec) -> Iterator[str | None]:
        edges = [edge.name for edge in group.edges]
        for shard in self._cache.shard_records(spec.name)[1:]:
            yield from carriers_of(shard, self._cache.edge_pool_reports(shard.id, edges).values())

    def _is_learning(self, group: EdgeGatewaySpec, now: float) -> bool:
        undecided = (name for name in group.gateways if name not in group.lan_unknown and not group.lan_of(name))
        agents = (self._cache.liveness(NODE, name, now) for name in undecided)
        return any(each.heartbeat is Heartbeat.FRESH and now - each.fresh_since_s < LEARNING_S for each in agents)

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
