"""Derives a pool's next event from current observations, with one function per state.

Evaluation is level-triggered: called again with the same observations and the updated record, it returns the next event
or None. A leader that takes over in the middle of a move therefore needs no event history.

The first check that gives an event wins. Deletion comes first, then the epochs that the edges report, then changed
addresses, then the function of the pool's state, which lists its checks in order of priority too.
"""

from collections.abc import Callable
from dataclasses import replace

from fsm.fence import plan_chain
from fsm.health.gateway import GatewayView
from fsm.health.local_traffic import gained_services, gains_endpoints, is_all_local, loses_endpoints
from fsm.pool import balance, edge_epochs, selection, split
from fsm.pool.affinity import REJOIN_AFTER_S, move_epoch
from fsm.pool.events import Event, MoveReason, PoolEvent
from fsm.pool.selection import (
    best_reachable,
    best_ready,
    candidates,
    failover_target,
    is_automatic,
    owner_in_grace_period,
    plan_targets,
    with_passing_check,
)
from fsm.pool.view import PoolView, all_edges_fresh, fresh_edges, may_split
from fsm.records import PoolRecord, PoolSpec
from fsm.shards import shard_index
from fsm.types import (
    ACCEPT_DEGRADED_AFTER_MS,
    MAX_REPORT_LAG_MS,
    PROBE_SETTLED_AFTER,
    PROFILES,
    SETTLED,
    SUSPECT_MOVE_AFTER_MS,
    Health,
    NotReady,
    PoolState,
)

S, E, H = PoolState, PoolEvent, Health
FAILED = (H.DEAD, H.UNFIT)


def next_event(record: PoolRecord, view: PoolView) -> Event | None:
    """Return the most urgent event that the observations in `view` imply for the pool, or None."""
    event = _most_urgent(record, view)
    target = view.gateways.get(event.target or "") if event is not None else None
    return replace(event, degraded=True) if event is not None and target is not None and not target.usable else event


def _most_urgent(record: PoolRecord, view: PoolView) -> Event | None:
    if (view.spec is None or view.spec.deleted) and record.state != S.TERMINATING:
        return Event(E.DELETE_REQUESTED, (view.spec.deleted_by if view.spec else "") or "manifest removed")
    if from_edges := edge_epochs.edge_event(record, view):
        return from_edges
    if view.spec is not None and _addresses_changed(record, view.spec):
        return Event(E.ADDRESSES_CHANGED, "manifest changed", record.owner, addresses=view.spec.addresses)
    return _BY_STATE[PoolState(record.state)](record, view)


# ---- reasons to move -------------------------------------------------------------------------------------------------


def is_damped(record: PoolRecord, now_s: float) -> bool:
    """Return whether flap damping delays moving the pool, because it last moved less than `backoff_ms` ago."""
    return bool(record.moves_s) and now_s < record.moves_s[-1] + record.backoff_ms / 1000


def _owner(record: PoolRecord, view: PoolView) -> GatewayView | None:
    return view.gateways.get(record.owner or "")


def _owner_failure(record: PoolRecord, view: PoolView, target: str | None) -> Event | None:
    owner = _owner(record, view)
    if owner is None or owner.health not in FAILED:
        return None
    if owner.health is H.UNFIT and is_damped(record, view.now_s):
        return None
    return Event(E.OWNER_UNFIT, f"owner {owner.health}", target=target, evidence=owner.evidence)


def _planned_move(record: PoolRecord, view: PoolView) -> Event | None:
    """Return MoveWanted if there is both a reason and a target for a planned (make-before-break) move."""
    target = (
        best_ready(record, view, record.owner)
        or with_passing_check(record, view)
        or selection.drained_failover_target(record, view)
    )
    if target is None:
        return None
    if (owner := _owner(record, view)) is None:
        gone = view.group is not None and record.owner not in view.group.gateways
        return Event(E.MOVE_WANTED, "gateway removed", target=target) if gone else None
    return _evacuation(view, owner, target) or _automatic_move(record, view, owner) or _affinity_move(record, view)


def _affinity_move(record: PoolRecord, view: PoolView) -> Event | None:
    """Return MoveWanted if the other pools of the backend are on another gateway, and the pool works there too."""
    if (affinity := view.affinity) is None or (target := affinity.gateway) == record.owner:
        return None
    if target not in candidates(record, view, selection.unproven(record, view)) or not is_automatic(record, view):
        return None
    if record.owner == selection.preferred_gateway(record, view) or loses_endpoints(view.spec, record.owner, target):
        return None  # it would only move back
    requested = record.owner == affinity.requested_from and move_epoch(record) < affinity.requested_epoch
    may_return = record.placement_key and record.move_reason != MoveReason.REQUESTED_ALONE
    if requested or (may_return and view.affinity_ready_s >= REJOIN_AFTER_S and not is_damped(record, view.now_s)):
        cause = f"following {affinity.anchor}, which has the same backend"
        return Event(E.MOVE_WANTED, cause, target=target, reason=MoveReason.AFFINITY)
    return None


def _evacuation(view: PoolView, owner: GatewayView, target: str) -> Event | None:
    """Return MoveWanted if the owner shuts down, or is drained and no Local Service would lose its endpoints."""
    if not (owner.leaving or (owner.drained and not loses_endpoints(view.spec, owner.name, target))):
        return None
    cause = f"gateway drained{owner.drain_reason}" if owner.drained else "gateway shutting down"
    return Event(E.MOVE_WANTED, cause, target=target, evidence=owner.evidence)


def _automatic_move(record: PoolRecord, view: PoolView, owner: GatewayView) -> Event | None:
    """Return the most urgent planned move that nobody asked for. Each check can also rule out those below it."""
    target = None if owner.in_grace_period else selection.proven_target(record, view)
    if target is None or not is_automatic(record, view) or _just_failed_over(record, view, target):
        return None
    if gains_endpoints(view.spec, owner.name, target) and not _endpoints_damped(record, view.now_s):
        cause = f"following the endpoints of {gained_services(view.spec, owner.name, target)}"
        return Event(E.MOVE_WANTED, cause, target=target, reason=MoveReason.ENDPOINTS)
    if is_damped(record, view.now_s):
        return None
    if loses_endpoints(view.spec, owner.name, target):
        loses_everything = is_all_local(view.spec) and not owner.blocked
        return None if loses_everything else _degraded_move(record, view, owner, target)
    return (
        _degraded_move(record, view, owner, target)
        or _partial_path_move(record, view, owner)
        or _preempt_move(record, view, target)
        or _rebalance_move(record, view)
    )


def _just_failed_over(record: PoolRecord, view: PoolView, gateway: str) -> bool:
    """Return whether the leader has only just learnt that the edges failed the pool over from `gateway`.

    After an outage of etcd, their reports on the pool can arrive before those that show the gateway as dead.
    """
    by_plan = (record.last_move.get("event"), record.last_move.get("from")) == (E.PLAN_EXECUTED, gateway)
    return by_plan and bool(record.moves_s) and view.now_s < record.moves_s[-1] + MAX_REPORT_LAG_MS / 1000


def _endpoints_damped(record: PoolRecord, now_s: float) -> bool:
    """Return whether the pool must wait before it follows endpoints again. Moves for other reasons do not delay it."""
    return is_damped(record, now_s) and record.move_reason == MoveReason.ENDPOINTS


def _degraded_move(record: PoolRecord, view: PoolView, owner: GatewayView, target: str) -> Event | None:
    """Return MoveWanted if the owner still carries traffic, but is in a worse condition than `target`."""
    if owner.health is H.FLAP:
        return Event(E.MOVE_WANTED, "session down, probe passing", target=target, evidence=owner.evidence)
    if owner.health is H.IMPAIRED:
        return Event(E.MOVE_WANTED, "; ".join(owner.impairments), target=target, evidence=owner.evidence)
    # It took the pool as a last resort, and is still not ready. Settling later than another gateway is no fault.
    if record.makeshift == owner.name and owner.not_ready_codes != (NotReady.PROBES_SETTLING,):
        return Event(E.MOVE_WANTED, "a ready gateway is available", target=target, evidence=owner.evidence)
    if owner.health is H.SUSPECT and _should_leave_suspect(owner, view):
        return Event(E.MOVE_WANTED, "suspect", target=target, evidence=owner.evidence)
    return None


def _partial_path_move(record: PoolRecord, view: PoolView, owner: GatewayView) -> Event | None:
    """Return MoveWanted if the path to the owner fails at some edges, and a gateway is ready at all of them.

    The old owner is not ready until all its paths work again, so the pool cannot bounce back. A gateway to which an
    edge has already failed over is preferred, which spares that edge's clients a second move.
    """
    if not owner.failing_at:
        return None
    standbys = candidates(record, view, (owner.name, *selection.unproven(record, view)))
    ready = [name for name in standbys if not loses_endpoints(view.spec, owner.name, name)]
    in_use = split.detours(record, view.edge_reports).values()
    target = min(ready, key=lambda name: name not in in_use, default=None)
    cause = f"the path from {', '.join(owner.failing_at)} to the owner fails"
    return Event(E.MOVE_WANTED, cause, target=target, evidence=owner.evidence) if target else None


def _rejoin_move(record: PoolRecord, view: PoolView) -> Event | None:
    """Return MoveWanted if a split can end: on the owner, unless edges left that while the leader was away."""
    if may_split(view) and (chosen := split.chosen_in_absence(record, view)):
        return Event(E.MOVE_WANTED, "following a failover without the leader", chosen.name) if chosen.ready else None
    edges = split.rejoining_edges(record, view, is_damped(record, view.now_s)) if may_split(view) else ()
    cause = f"the owner is reachable again from {', '.join(edges)}"
    return Event(E.MOVE_WANTED, cause, record.owner) if edges else None


def _should_leave_suspect(owner: GatewayView, view: PoolView) -> bool:
    """Return whether `suspectAction: move` applies to an owner that forwards traffic but sends no heartbeats."""
    enabled = view.group is not None and view.group.suspect_action == "move"
    return enabled and owner.suspect_s * 1000 >= SUSPECT_MOVE_AFTER_MS and not view.control_plane_degraded


def _preempt_move(record: PoolRecord, view: PoolView, target: str) -> Event | None:
    """Return MoveWanted if `target` is the pool's preferred gateway and has been ready for the preemption delay."""
    if view.group is None or target != selection.preferred_gateway(record, view):
        return None
    since = view.ready_since_s.get(target)
    if since is None or view.now_s - since < view.group.preempt_delay_s:
        return None
    return Event(E.MOVE_WANTED, "preempt", target=target)


def _rebalance_move(record: PoolRecord, view: PoolView) -> Event | None:
    """Return MoveWanted if a gateway that has been ready for a while has at least two shards fewer than the owner."""
    if not view.siblings or not balance.is_next_to_move(record, view.siblings):
        return None
    anchored = view.affinity if view.affinity and view.affinity.gateway == record.owner else None
    if anchored and (anchored.requested_epoch or anchored.crowding < balance.crowding((record, *view.siblings))):
        return None  # it would only move back
    ready = candidates(record, view, (record.owner, *selection.unproven(record, view)))
    serving = (name for name in ready if not loses_endpoints(view.spec, record.owner, name))
    target = max(serving, key=lambda name: balance.load_gain(record, view.siblings, name), default=None)
    if target is None or balance.load_gain(record, view.siblings, target) <= 0:
        return None
    if view.now_s - view.ready_since_s.get(target, view.now_s) < balance.REBALANCE_AFTER_S:
        return None
    return Event(E.MOVE_WANTED, "spreading the shards evenly", target=target)


def _deadline_passed(record: PoolRecord, view: PoolView, target: str | None, serving: bool = False) -> Event | None:
    """Return DeadlinePassed if the pool's state has timed out and every edge has been reachable for at least 1 s."""
    if record.deadline_s is None or view.now_s < record.deadline_s + view.grace_s or not all_edges_fresh(view):
        return None
    reconnected_s = max((liveness.fresh_since_s for liveness in view.edges.values()), default=0.0)
    if view.now_s < reconnected_s + 1.0:
        return None
    return Event(E.DEADLINE_PASSED, f"{record.state} timed out", target=target, is_serving=serving)


def _plan_outdated(record: PoolRecord, view: PoolView) -> Event | None:
    """Return PlanOutdated if the pool's failover plans need replacing.

    Returns None while an edge's heartbeat is stale, most agents look stale, or the leader's writes fail. Edges that
    fail over independently get their plans even while another one is silent.
    """
    if not (fresh_edges(view) if may_split(view) else all_edges_fresh(view)) or view.control_plane_degraded:
        return None
    targets = plan_targets(record, view)
    reserve, armed = split.reserve_targets(record, view, targets), (*record.plan, *record.reserve)
    is_current = plan_chain(armed, record.epoch) == armed
    if is_current and (*targets, *reserve) == tuple(plan.target for plan in armed):
        return None
    return Event(E.PLAN_OUTDATED, f"next: {', '.join(targets) or 'none'}", targets=targets, reserve=reserve)


def _addresses_changed(record: PoolRecord, spec: PoolSpec) -> bool:
    """Return whether the pool is in a stable state and its manifest lists different prefixes than its record."""
    if record.state not in (*SETTLED, S.STRANDED) or not record.epoch:
        return False
    return bool(record.addresses) and spec.addresses != record.addresses


# ---- one function per state ------------------------------------------------------------------------------------------


def _in_pending(record: PoolRecord, view: PoolView) -> Event | None:
    if hold_requested(record, view):
        return Event(E.HOLD_REQUESTED, _hold_cause(record))
    if balance.awaits_siblings(record, view.siblings):
        return None
    ready = candidates(record, view) if not view.contested else ()
    sent_to = {report.owner for report in view.edge_reports.values() if report.owner and not report.removed}
    if len(sent_to) == 1 and sent_to <= set(ready):
        return Event(E.CANDIDATE_READY, "the edges already route to it", target=sent_to.pop())
    if ready or view.contested:
        return Event(E.CANDIDATE_READY, "first ready gateway", target=ready[0]) if ready else None
    degraded = best_reachable(record, view)
    since = view.reachable_since_s.get(degraded or "", view.now_s)
    waiting = (view.now_s - since) * 1000 < ACCEPT_DEGRADED_AFTER_MS + _settling_ms(view)
    return None if waiting else Event(E.CANDIDATE_READY, "no gateway is ready; using a degraded one", target=degraded)


def _settling_ms(view: PoolView) -> int:
    """Return the minimum time that a gateway needs to answer enough probes to count as ready."""
    profile = PROFILES[view.group.profile if view.group is not None else "fast"]
    return PROBE_SETTLED_AFTER * profile.probe_interval_ms


def _in_active(record: PoolRecord, view: PoolView) -> Event | None:
    if hold_requested(record, view):
        return Event(E.HOLD_REQUESTED, _hold_cause(record))
    return (
        _owner_failure(record, view, failover_target(record, view))
        or _planned_move(record, view)
        or _rejoin_move(record, view)
        or _usage_changed(record, view)
        or edge_epochs.outage_measured(record, view)
        or _plan_outdated(record, view)
    )


def _usage_changed(record: PoolRecord, view: PoolView) -> Event | None:
    """Return BecameEmpty or BecameUsed for a pool that is announced only while one of its addresses is in use."""
    empty = view.spec is not None and view.spec.empty
    if empty and record.state == S.ACTIVE_HEALTHY:
        return Event(E.BECAME_EMPTY, "no address is in use")
    if not empty and not record.announce:
        return Event(E.BECAME_USED, "an address is in use")
    return None


def _in_moving(record: PoolRecord, view: PoolView) -> Event | None:
    """Return the next event for a pool in state FailureDetected or Withdrawn, or None.

    The edges' confirmations are checked before failures and timeouts, so a completed move is never undone.
    """
    if record.state == S.FAILURE_DETECTED:
        if (phases := view.withdrawal_phases(record)) is not None:
            return Event(E.OLD_PATH_REMOVED, "confirmed", record.target, phases_ms=phases)
    elif (phases := view.install_phases(record, record.target)) is not None:
        return Event(E.NEW_PATH_INSTALLED, "confirmed", record.target, phases_ms=phases)
    target = view.gateways.get(record.target or "")
    if target is None or target.health in FAILED:
        evidence, other = target.evidence if target else {}, best_reachable(record, view, record.target)
        return Event(E.TARGET_LOST, "target unfit", other, evidence=evidence, sent=view.command_sent(record))
    fallback = record.target if target.ready or target.reachable else None
    next_target = _retry_target(record, view, best_ready(record, view, record.target)) or fallback
    if timeout := _deadline_passed(record, view, next_target):
        return replace(timeout, targets=edge_epochs.renewed_edges(record, view), sent=view.command_sent(record))
    return None


def _retry_target(record: PoolRecord, view: PoolView, other: str | None) -> str | None:
    """Return the gateway to try after a move times out: `other`, or the current target if an edge already routes to it.

    In that case the fault lies with another edge, which must not make the pool cycle through the gateways.
    """
    reports = (view.edge_reports.get(name) for name in fresh_edges(view))
    installed = any(r and r.epoch == record.epoch and r.installed and r.owner == record.target for r in reports)
    return record.target if installed else other


def _in_converging(record: PoolRecord, view: PoolView) -> Event | None:
    """Return the next event for a pool whose traffic has moved (PeerUpdated or StandbyAdvertising), or None."""
    if failure := _owner_failure(record, view, failover_target(record, view)):
        return failure
    if record.state == S.PEER_UPDATED and view.is_prepared(record, record.owner):
        return Event(E.TARGET_PREPARED, "acknowledged", record.owner)
    owner = _owner(record, view)
    serving = owner is not None and owner.reachable
    if record.state == S.STANDBY_ADVERTISING and serving and (view.is_announced(record) or not record.announce):
        return Event(E.ANNOUNCED, "announcement seen, probe passing", record.owner)
    if record.state == S.STANDBY_ADVERTISING and serving and may_split(view) and owner and owner.unreachable_from:
        return Event(E.ANNOUNCED, "the edges that cannot reach the owner need plans", record.owner)
    if record.state == S.STANDBY_ADVERTISING and not serving and is_damped(record, view.now_s):
        return None  # a timeout would cause another move, so wait for the back-off to end
    if owner_in_grace_period(record, view):
        return None
    next_target = best_ready(record, view, record.owner) if is_automatic(record, view) else None
    return _deadline_passed(record, view, next_target, serving)


def _in_stranded(record: PoolRecord, view: PoolView) -> Event | None:
    if hold_requested(record, view):
        return Event(E.HOLD_REQUESTED, _hold_cause(record))
    owner = _owner(record, view)
    in_place = view.install_phases(record, record.owner) is not None
    if owner is not None and owner.reachable and owner.health not in FAILED and in_place:
        return Event(E.OWNER_RECOVERED, "probes pass again", record.owner, evidence=owner.evidence)
    if owner_in_grace_period(record, view):
        return None
    target = best_ready(record, view) or failover_target(record, view) if is_automatic(record, view) else None
    return Event(E.CANDIDATE_READY, "a gateway is reachable", target=target) if target else None


def _in_draining(record: PoolRecord, view: PoolView) -> Event | None:
    target, other = view.gateways.get(record.target or ""), best_reachable(record, view, record.target)
    lost = target is None or target.health in FAILED
    if record.switched and (phases := view.install_phases(record, record.target)) is not None:
        return Event(E.NEW_PATH_INSTALLED, "confirmed", record.target, phases_ms=phases)
    if failure := _owner_failure(record, view, other if lost else record.target):
        return failure
    if lost:
        return Event(E.TARGET_LOST, "target unfit", other, evidence=target.evidence if target else {})
    if not record.switched and view.is_prepared(record, record.target):
        return Event(E.TARGET_PREPARED, "acknowledged", record.target)
    return _deadline_passed(record, view, _retry_target(record, view, other) or record.target)


def _in_held(record: PoolRecord, view: PoolView) -> Event | None:
    if hold_requested(record, view):
        return edge_epochs.outage_measured(record, view)
    return Event(E.HOLD_RELEASED, "hold released")


def _in_terminating(record: PoolRecord, view: PoolView) -> Event | None:
    if shard_index(record.name):
        return Event(E.PATHS_REMOVED, "the pool's own command removes its routes")
    if record.epoch == 0 or view.is_removed(record):
        return Event(E.PATHS_REMOVED, "confirmed")
    return _deadline_passed(record, view, None)


def hold_requested(record: PoolRecord, view: PoolView) -> bool:
    return bool(record.hold_request) or (view.spec is not None and view.spec.hold)


def _hold_cause(record: PoolRecord) -> str:
    return record.hold_request or "held by its manifest"


_BY_STATE: dict[PoolState, Callable[[PoolRecord, PoolView], Event | None]] = {
    S.PENDING: _in_pending,
    S.ACTIVE_HEALTHY: _in_active,
    S.IDLE: _in_active,
    S.FAILURE_DETECTED: _in_moving,
    S.WITHDRAWN: _in_moving,
    S.PEER_UPDATED: _in_converging,
    S.STANDBY_ADVERTISING: _in_converging,
    S.STRANDED: _in_stranded,
    S.DRAINING: _in_draining,
    S.HELD: _in_held,
    S.TERMINATING: _in_terminating,
}
