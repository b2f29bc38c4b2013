"""Selects the gateway that takes over a pool, preferring ready gateways to degraded ones."""

from collections.abc import Iterable
from dataclasses import replace

from fsm.health.gateway import GatewayView
from fsm.health.local_traffic import is_all_local, sort_by_endpoints, unserved_services
from fsm.placement import rank
from fsm.pool.balance import least_loaded_first
from fsm.pool.split import reachable_from_any_edge
from fsm.pool.view import PoolView, may_diverge
from fsm.records import PoolRecord
from fsm.types import Health, Probe

PLAN_CHAIN_LENGTH = 2
"""The length of a chain of failover plans: the first standby and the one after it."""


def candidates(record: PoolRecord, view: PoolView, exclude: Iterable[str | None] = ()) -> tuple[str, ...]:
    """Return the gateways, except those in `exclude`, that are ready to take the pool now, best first."""
    excluded = set(exclude)
    return _ranked(record, view, (g.name for g in view.gateways.values() if g.ready and g.name not in excluded))


def best_ready(record: PoolRecord, view: PoolView, *exclude: str | None) -> str | None:
    """Return the target for a planned move of the pool: the best ready gateway not in `exclude`, or None."""
    return next(iter(candidates(record, view, exclude)), None)


def best_reachable(record: PoolRecord, view: PoolView, *exclude: str | None) -> str | None:
    """Return the pool's failover target: the best reachable gateway not in `exclude`, even if degraded, or None."""
    return next(iter(reachable_gateways(record, view, exclude)), None)


def proven_target(record: PoolRecord, view: PoolView) -> str | None:
    """Return the best target for a planned move that nobody asked for: one that is known not to share the fault."""
    excluded = unproven(record, view)
    return best_ready(record, view, record.owner, *excluded) or with_passing_check(record, view, *excluded)


def unproven(record: PoolRecord, view: PoolView) -> set[str]:
    """Return the gateways that have passed none of the tests that the pool's owner fails, since it began to fail."""
    excluded = {gateway.name for gateway in view.gateways.values() if gateway.catching_up}
    if (owner := view.gateways.get(record.owner or "")) is None:
        return excluded
    serving = {g.name for g in view.gateways.values() if (owner.service, g.service) == (Probe.FAILING, Probe.PASSING)}
    return excluded | (owner.unproven - serving)


def with_passing_check(record: PoolRecord, view: PoolView, *exclude: str) -> str | None:
    """If the pool's health check fails on its owner, return a gateway on which it passes, even a degraded one."""
    owner = view.gateways.get(record.owner or "")
    if owner is None or owner.service != Probe.FAILING:
        return None
    others = (view.gateways[name] for name in reachable_gateways(record, view, (record.owner, *exclude)))
    return next((g.name for g in others if g.service == Probe.PASSING and not (g.drained or g.blocked)), None)


def drained_failover_target(record: PoolRecord, view: PoolView) -> str | None:
    """If the owner is shutting down, return the drained but healthy gateway that would otherwise get a failover."""
    owner = view.gateways.get(record.owner or "")
    target = failover_target(record, view) if owner is not None and owner.leaving else None
    return target if target is not None and view.gateways[target].only_drained else None


def is_automatic(record: PoolRecord, view: PoolView) -> bool:
    """Whether the pool fails over automatically. With `failover: Manual` it does only once its owner is drained."""
    owner = view.gateways.get(record.owner or "")
    return view.spec is None or not view.spec.manual or owner is None or owner.drained


def owner_in_grace_period(record: PoolRecord, view: PoolView) -> bool:
    """Return whether the pool's owner is in its grace period after an outage of all gateways.

    The grace period keeps the pool from moving to whichever gateway happens to recover first.
    """
    owner = view.gateways.get(record.owner or "")
    return owner is not None and owner.in_grace_period


def failover_target(record: PoolRecord, view: PoolView) -> str | None:
    """Return the gateway that takes over the pool if its owner fails.

    Returns None if no other is reachable, failover is manual, or the owner may yet return from a shared outage.
    """
    if not is_automatic(record, view) or owner_in_grace_period(record, view):
        return None
    return best_reachable(record, view, record.owner)


def plan_targets(record: PoolRecord, view: PoolView) -> tuple[str, ...]:
    """Return the gateways to which the edge may fail the pool over without the leader, best first.

    The edge rechecks their health before it switches. A gateway chosen earlier is kept while it is usable or its health
    is unknown, so that a late heartbeat does not remove it just when it is needed. The result is empty if several edges
    would have to agree.
    """
    if (len(view.edges) != 1 and not may_diverge(view)) or not is_automatic(record, view):
        return ()
    if any(gateway.unreachable_from for gateway in view.gateways.values()):
        view = replace(view, gateways=reachable_from_any_edge(view.gateways))  # each edge skips those that it has lost
    armed = {plan.target for plan in record.plan}
    eligible = (g.name for g in view.gateways.values() if g.ready or (g.usable and g.name in armed))
    first = tuple(name for name in _ranked(record, view, eligible) if name != record.owner)
    rest = reachable_gateways(record, view, (record.owner, *first), armed)
    if (owner := view.gateways.get(record.owner or "")) is not None and (cut_off := set(owner.unreachable_from)):
        rest = tuple(sorted(rest, key=lambda name: len(cut_off.intersection(view.gateways[name].unreachable_from))))
    return _endpoints_first(view, (*first, *rest))[:PLAN_CHAIN_LENGTH]


def unfit_standbys(record: PoolRecord, view: PoolView) -> tuple[str, ...]:
    """Return the targets of the pool's plans on which new connections would fare worse than on a healthy owner."""
    owner = view.gateways.get(record.owner or "")

    def is_fit(standby: GatewayView | None) -> bool:
        if standby is None or owner is None or standby.blocked or not (standby.ready or standby.usable):
            return False
        lacks_endpoints = any(owner.name in each.gateways for each in unserved_services(view.spec, standby.name))
        return not lacks_endpoints and standby.on_backup_backend <= owner.on_backup_backend

    targets = {plan.target for plan in (*record.plan, *record.reserve)} - {record.owner or ""}
    return tuple(sorted(name for name in targets if not is_fit(view.gateways.get(name))))


def reachable_gateways(
    record: PoolRecord, view: PoolView, exclude: Iterable[str | None], armed: Iterable[str] = ()
) -> tuple[str, ...]:
    """Return the gateways that answer at least some probes and are not shutting down, best for the pool first.

    Those in `exclude` are excluded. Those in `armed` are also included while their health is unknown.
    """
    excluded, armed = set(exclude), set(armed)
    reachable = {
        g.name: g
        for g in view.gateways.values()
        if (g.ready or g.reachable or (g.name in armed and g.health is Health.NONE))
        and not (g.leaving or g.unsupported)
        and g.name not in excluded
    }
    return _endpoints_first(view, sorted(_ranked(record, view, reachable), key=lambda n: _degradation(reachable[n])))


def _ranked(record: PoolRecord, view: PoolView, gateways: Iterable[str]) -> tuple[str, ...]:
    """Order the allowed among equally healthy gateways: by Local Services, tier, other shards, backend, then a hash."""
    if excluded := view.placement.excluded:
        gateways = (name for name in gateways if name not in excluded)
    ranked = rank(view.affinity.placement_key if view.affinity else record.name, gateways)
    if view.affinity is not None:
        used = [name for name in view.affinity.gateways if name in ranked]
        ranked = tuple(dict.fromkeys((*used, *ranked)))
    joins_backend = record.owner is None and view.affinity is not None and view.affinity.gateway in ranked
    if view.siblings and not joins_backend:
        ranked = least_loaded_first(record, view.siblings, ranked)
    if view.placement.tiers:
        ranked = tuple(sorted(ranked, key=view.placement.tier))
    return sort_by_endpoints(view.spec, ranked)


def preferred_gateway(record: PoolRecord, view: PoolView) -> str | None:
    """Return the gateway to which the pool returns by itself, if preemption is on."""
    if view.group is None or not view.group.preempt or view.siblings:
        return None
    if (view.spec is not None and view.spec.gateways) or (view.affinity is not None and view.affinity.is_ordered):
        return None
    allowed = (name for name in view.group.gateways if name not in view.placement.excluded)
    return min(rank(record.placement_key or record.name, allowed), key=view.placement.tier, default=None)


def _endpoints_first(view: PoolView, gateways: Iterable[str]) -> tuple[str, ...]:
    """For a pool of only Local Services, put even a degraded gateway with endpoints before one without."""
    if not is_all_local(view.spec):
        return tuple(gateways)
    return tuple(sorted(gateways, key=lambda g: (view.gateways[g].blocked, len(unserved_services(view.spec, g)))))


def _degradation(gateway: GatewayView) -> tuple[int, ...]:
    """Return a sort key that puts the healthiest failover target first, and drained or blocked gateways last."""
    return (
        not gateway.ready,
        gateway.blocked,
        len(gateway.unreachable_from),
        gateway.drained,
        not gateway.usable,
        gateway.health is Health.IMPAIRED,
    )
