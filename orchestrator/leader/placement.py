"""Tracks where each pool may be, where its backend's other pools are, and when it returns from a backup gateway."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain

from fsm.health.gateway import GatewayView
from fsm.hold_down import HoldDown
from fsm.keys import MachineId
from fsm.pool.affinity import Affinity, BackendId, affinity_of, backend_lan, backend_of, on_same_lan, pools_by_backend
from fsm.pool.desired import NODE
from fsm.pool.homes import home_of
from fsm.pool.placement import Failback, FailureHistory, Placement, carriers_of, placement_of
from fsm.pool.view import PoolView
from fsm.records import EdgeGatewaySpec, EdgePoolReport, PoolRecord, PoolSpec
from fsm.shards import pool_name
from fsm.types import STABLE, Heartbeat
from orchestrator.store.cache import StoreCache


class PoolTimers:
    """Keeps a hold-down timer for each pool and purpose, until it is stopped or the pool is deleted."""

    def __init__(self, cache: StoreCache) -> None:
        self._cache = cache
        self._specs: object = None
        self.running: dict[tuple[str, str], HoldDown[str]] = {}

    def track(self, pool: str, purpose: str, ready: Iterable[str], now: float) -> HoldDown[str]:
        """Record which gateways are ready, and return since when."""
        self._forget_deleted_pools()
        timer = self.running.setdefault((pool, purpose), HoldDown())
        timer.track(ready, now)
        return timer

    def stop(self, pool: str, purpose: str) -> None:
        if self.running:
            self._forget_deleted_pools()
            self.running.pop((pool, purpose), None)

    def _forget_deleted_pools(self) -> None:
        if (specs := self._cache.specs_of("pool")) is not self._specs:
            self._specs = specs
            self.running = {key: timer for key, timer in self.running.items() if key[0] in specs}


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


class AffinityTracker:
    """Computes a backend's affinity at most once per reconcile pass, however many pools it has."""

    def __init__(self, cache: StoreCache, timers: PoolTimers | None) -> None:
        self._cache = cache
        self._specs: Mapping[str, PoolSpec] = {}
        self._pools: dict[BackendId, list[PoolSpec]] = {}
        self._affinities: dict[tuple[BackendId, str], Affinity] = {}
        self._current: set[tuple[BackendId, str]] = set()
        self._affected: set[MachineId] = set()
        self._timers = timers or PoolTimers(cache)

    def begin_pass(self) -> set[MachineId]:
        """Return the pools whose affinity changed in the last pass."""
        affected, self._affected, self._current = self._affected, set(), set()
        return affected

    def affinity(self, spec: PoolSpec) -> Affinity | None:
        if (backend := backend_of(spec)) is None:
            return None
        if (specs := self._cache.specs_of("pool")) is not self._specs:
            self._specs, self._pools, self._current = specs, pools_by_backend(specs.values()), set()
            self._affinities = {key: each for key, each in self._affinities.items() if key[0] in self._pools}
        group, records = self._cache.groups().get(spec.gateway_ref), self._cache.pools
        key = backend, backend_lan(spec, group, records) if group and len(group.lans) > 1 and backend.host else ""
        if key not in self._current:
            self._current.add(key)
            pools = on_same_lan(spec, self._pools[backend], group, records)
            before, self._affinities[key] = self._affinities.get(key), affinity_of(pools, records)
            if before is None or before.gateways != self._affinities[key].gateways:
                self._affected.update(MachineId("pool", each.name) for each in pools)
        return self._affinities[key]

    def ready_for_s(
        self, record: PoolRecord, affinity: Affinity, gateways: Mapping[str, GatewayView], now: float
    ) -> float:
        """Return for how long the pool could have returned to the gateway of the others, without a break."""
        target = gateways.get(affinity.gateway or "")
        if target is None or not target.ready or target.name == record.owner or record.state not in STABLE:
            self._timers.stop(record.name, "affinity")
            return 0.0
        return now - self._timers.track(record.name, "affinity", [target.name], now)[target.name]
