"""Derives a pool's conditions, standby and per-edge status from observations."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from fsm.backend.conditions import backend_conditions
from fsm.health.availability import kubernetes_conditions, path_conditions
from fsm.health.conntrack_sync import sync_conditions
from fsm.health.gateway import GatewayView, Liveness
from fsm.health.local_traffic import drain_conditions, loses_endpoints
from fsm.health.names import current_answers, disputing_gateways, name_conditions
from fsm.health.replacement import limit_conditions
from fsm.health.served import OWNER_DOWN, OWNER_UNFIT, UNSERVED, owner_is_down
from fsm.health.service import service_conditions
from fsm.health.service_probe import latest_results, probe_results, unreachable_conditions
from fsm.health.standby import absent_on, lost_node, record_redundancy
from fsm.pool.affinity import with_placement
from fsm.pool.edge_epochs import incarnation_of, kept_state
from fsm.pool.evaluate import hold_requested
from fsm.pool.finishing import finishing_conditions, with_progress
from fsm.pool.handover import DRAIN_PENDING, NO_HANDOVER, handover_obstacle
from fsm.pool.homes import is_misplaced, lan_hosts, possible_lans
from fsm.pool.move_causes import is_damped
from fsm.pool.placement import ANYWHERE
from fsm.pool.portable import is_unreplicated
from fsm.pool.prefixes import routed_prefixes
from fsm.pool.selection import best_reachable, candidates, is_automatic, unfit_standbys
from fsm.pool.split import edge_choices, split_conditions
from fsm.pool.view import PoolView, all_edges_fresh, fresh_edges, may_split, still_announcing
from fsm.records import Condition, EdgeGatewaySpec, EdgePoolReport, EdgeView, PoolRecord, PoolSpec
from fsm.shards import pool_name
from fsm.text import name_list, printable
from fsm.types import (
    FLOWS_UNPROTECTED,
    MANUAL,
    ON_BACKUP,
    SINGLE_GATEWAY,
    STABLE,
    WRONG_LAN,
    Health,
    Heartbeat,
    PoolState,
)

STEADY_STATES = (*STABLE, PoolState.STRANDED)
"""The states in which only `failover: Manual` keeps a pool from failing over. A held pool has its own reason."""


def update_status(record: PoolRecord, view: PoolView) -> PoolRecord:
    """Return the pool's record with its standby gateway, per-edge status and conditions updated from `view`."""
    ready = candidates(record, view, (record.owner, record.target)) if is_automatic(record, view) else ()
    standby = next(iter(ready), None)
    if record.makeshift and _last_resort_ended(record, view):
        record = replace(record, makeshift="")
    record = with_placement(record, view.spec, view.affinity)
    if record.home != view.placement.home:
        record = record.updated(home=view.placement.home)
    if view.spec is not None and view.group is not None:
        record = record_redundancy(record, view.spec, view.group, view.gateways)
    if record.finishing:
        record = with_progress(record, view)
    if is_unreplicated(record, view.spec, view.gateways.get(record.owner or "")) != record.unreplicated:
        record = record.updated(unreplicated=not record.unreplicated)
    if record.state in STEADY_STATES and (unfit := unfit_standbys(record, view)) != record.unfit_standbys:
        record = record.updated(unfit_standbys=unfit)
    edges, active = _edge_views(record, view), pool_conditions(record, view)
    addresses = record.addresses or (routed_prefixes(view.spec) if view.spec else ())
    if (standby, edges, active, addresses) == (record.standby, record.edges, record.conditions, record.addresses):
        return record  # the usual case; a thousand pools are reconciled every few seconds
    return record.updated(standby=standby, edges=edges, conditions=active, addresses=addresses)


def with_known_edges(record: PoolRecord, view: PoolView) -> PoolRecord:
    """Record the edges of a pool that has no epoch yet, so that they do not count as added after its first one."""
    return record if record.epoch else record.updated(edges=_edge_views(record, view))


def _last_resort_ended(record: PoolRecord, view: PoolView) -> bool:
    """Return whether the unready gateway that took the pool as a last resort is now ready or has lost the pool."""
    gateway = view.gateways.get(record.makeshift)
    return gateway is None or gateway.ready or record.makeshift not in (record.owner, record.target)


def pool_conditions(record: PoolRecord, view: PoolView) -> tuple[Condition, ...]:
    """Return the status conditions that currently apply to the pool, in a fixed order."""
    absent = absent_on(record, view.spec, view.gateways) if view.spec is not None else ()
    conditions = _standby_conditions(record, view, absent)
    if view.placement is not ANYWHERE and view.placement.home is not None:
        conditions += placement_conditions(record, view, absent)
    owner = view.gateways.get(record.owner or "")
    if owner is not None and view.spec is not None:
        conditions += _traffic_conditions(record, view, view.spec, owner, absent)
    conditions += finishing_conditions(record)
    unreachable = [name for name, liveness in view.edges.items() if liveness.heartbeat is not Heartbeat.FRESH]
    if unreachable or not all_edges_fresh(view):
        conditions.append(Condition("EdgeUnreachable", "HeartbeatLost", ", ".join(unreachable) or "no edge is known"))
    should_announce = record.state == PoolState.ACTIVE_HEALTHY and record.announce
    if should_announce and (unannounced := _unannounced_edges(record, view)):
        text = f"no announcement by {record.owner} at {', '.join(unannounced)}"
        conditions.append(Condition("AdvertisementPending", "NotSeenAtEdge", text))
    if owner is not None and owner.health is Health.SUSPECT:
        text = f"traffic through {owner.name} flows, but its agent sends no heartbeat"
        conditions.append(Condition("Suspect", "ControlLost", text))
    if owner is not None and owner.name == record.makeshift:
        next_step = "the pool moves" if is_automatic(record, view) else "'bgplb pool move' moves it"
        text = f"{owner.name} took over although it is not ready, because no gateway is; {next_step} once one is"
        conditions.append(Condition("Makeshift", "NobodyWasReady", text))
    if owner is not None and owner.impairments:
        conditions.append(
            Condition("Impaired", "ClientsLackSomething", f"{owner.name}: {'; '.join(owner.impairments)}")
        )
    if owner is not None and owner.down_at:
        conditions += _partial_path(record, view, owner)
    if owner is not None and owner_is_down(owner.health, owner.name == record.makeshift):
        conditions += _failed_owner(record, owner)
    manual = record.state in STEADY_STATES and not is_automatic(record, view)
    if (record.state == PoolState.HELD or manual) and (armed := _possibly_armed_edges(view)):
        text = f"not acknowledged by {', '.join(armed)}, which may still fail the pool over"
        conditions.append(Condition("ManualPending" if manual else "HoldPending", "PlanNotYetRevoked", text))
    if hold_requested(record, view) and record.state not in (PoolState.HELD, PoolState.TERMINATING):
        conditions.append(Condition("HoldPending", "MoveUnderWay", "the hold applies at the end of the move"))
    if record.state == PoolState.TERMINATING and (announcing := still_announcing(record, view)):
        text = f"still announced by {', '.join(announcing)}; the deletion proceeds regardless after 90 s"
        conditions.append(Condition("RemovalPending", "AnnouncedStill", text))
    if view.spec is not None and view.spec.manual:
        conditions.append(
            Condition(MANUAL, "ByOrderOnly", "moves only on 'bgplb pool move', a drain or a gateway shutdown")
        )
    if view.intent_missing:
        text = "its manifest is missing; restore it, or delete the pool with 'bgplb manifests apply DIR --prune'"
        text += " (in Kubernetes, see 'bgplb claim list')"
        conditions.append(Condition("IntentMissing", "NotInFolder", text))
    if is_damped(record, view.now_s):
        text = f"it has moved repeatedly, so flap damping lasts {record.backoff_ms / 1000:g} s from its last move"
        conditions.append(Condition("Damped", "TooManyMoves", text))
    errors = [f"{name}: {r.error}" for name, r in view.edge_reports.items() if r.error]
    errors += [f"{name}: {r.error}" for name, r in view.node_reports.items() if r.error]
    if errors:
        conditions.append(Condition("AgentError", "Refused", "; ".join(errors)))
    return tuple(_sanitised(condition) for condition in conditions)


def _traffic_conditions(
    record: PoolRecord, view: PoolView, spec: PoolSpec, owner: GatewayView, absent: Sequence[str]
) -> list[Condition]:
    """Return the conditions on whether clients are served through the owner, and would survive a move."""
    conditions = path_conditions(spec, owner, view.edges, view.edge_reports)
    conditions += service_conditions(record.owner, view.gateways, view.node_reports, absent)
    conditions += name_conditions(owner.name, current_answers(spec, view.gateways, view.node_reports), view.group)
    conditions += backend_conditions(spec, owner.name, view.gateways, view.node_reports)
    conditions += kubernetes_conditions(spec, owner, latest_results(owner.by_edge, view.edge_reports))
    probes = probe_results(owner.name, owner.by_edge, view.edge_reports)
    conditions += unreachable_conditions(owner.name, probes, owner.replacement)
    if owner.drained and (obstacle := handover_obstacle(record, view)):
        conditions.append(Condition(DRAIN_PENDING, NO_HANDOVER, obstacle))
    else:
        conditions += drain_conditions(spec, owner, view.gateways)
    conditions += limit_conditions(spec, owner.replacement, len(view.edges), may_split=may_split(view))
    if all(each.type != FLOWS_UNPROTECTED for each in conditions):
        apart = view.group.apart_from(owner.name) if view.group else ()  # connections never follow to another LAN
        conditions += sync_conditions(spec, owner, {n: each for n, each in view.gateways.items() if n not in apart})
    conditions += split_conditions(record, spec, view.edge_reports)
    return conditions


def _failed_owner(record: PoolRecord, owner: GatewayView) -> list[Condition]:
    """Return a condition for a pool that stays on a failed owner, unless its state shows the outage already."""
    if record.state in UNSERVED or record.state == PoolState.TERMINATING:
        return []
    text = f"{owner.name} is {owner.health}, and no gateway takes over"
    if record.state == PoolState.HELD:
        return [Condition(OWNER_UNFIT, "Held", f"{text} while the pool is held")]
    return [Condition(OWNER_DOWN, "Damped", f"{text} until flap damping ends")]


def _partial_path(record: PoolRecord, view: PoolView, owner: GatewayView) -> list[Condition]:
    """Return a condition that names the edges which route to an owner that is down for them, and what happens next."""
    edges = [edge for edge in owner.down_at if edge not in edge_choices(record, view.edge_reports)]
    if not edges:
        return []
    text = f"{owner.name} is down at {', '.join(edges)} but not at every edge; {_move_outlook(record, view, owner)}"
    return [Condition("PartialPath", "DownAtSomeEdges", text)]


def _move_outlook(record: PoolRecord, view: PoolView, owner: GatewayView) -> str:
    """Return whether a pool whose owner is down at some edges will move, or why not."""
    if record.target:
        return f"the pool is moving to {record.target}"
    if not owner.unreachable_from:
        return "the pool stays, because packets still pass there or no gateway is reachable from there"
    if hold_requested(record, view) or not is_automatic(record, view):
        return f"the pool stays, because {'it is held' if hold_requested(record, view) else 'its failover is Manual'}"
    ready = candidates(record, view, (owner.name,))
    if not ready:
        return "the pool stays until a gateway is ready at every edge"
    if all(loses_endpoints(view.spec, owner.name, name) for name in ready):
        return "the pool stays until a ready gateway has the endpoints of its Local Services"
    return f"the pool moves {'after flap damping' if is_damped(record, view.now_s) else 'if this lasts'}"


def _sanitised(condition: Condition) -> Condition:
    """Return the condition with its message sanitised and truncated, so that it fits in the pool's etcd record."""
    message = printable(condition.message)
    return condition if message == condition.message else replace(condition, message=message)


def _unannounced_edges(record: PoolRecord, view: PoolView) -> list[str]:
    """Return the edges with a fresh heartbeat that do not receive the pool's BGP announcement from its owner."""
    reports = {name: view.edge_reports.get(name) for name in fresh_edges(view)}
    return [name for name, r in reports.items() if r is not None and not view.shows_announcement(r, record.owner)]


def _possibly_armed_edges(view: PoolView) -> list[str]:
    """Return the edges that may still fail the pool over without the leader.

    These edges have a failover plan in their latest routing command, or have not yet acknowledged that command. A
    report that shows no plan is not enough: the command with the plan may still have been in flight.
    """
    return [
        name
        for name, (command, revision) in view.commands.items()
        if command.plans or not _acknowledged(view.edge_reports.get(name), command.epoch, revision)
    ]


def _acknowledged(report: EdgePoolReport | None, epoch: int, revision: int) -> bool:
    return report is not None and report.armed_plan is None and (report.epoch, report.revision) >= (epoch, revision)


def _standby_conditions(record: PoolRecord, view: PoolView, absent: Sequence[str]) -> list[Condition]:
    """Return a status condition if the pool is stuck on an unfit gateway or has too few ready standby gateways.

    The target of a move in progress is not a standby. None is missing if the group has a single gateway, or if the
    service is `absent` from all the others, unless the group asks for more standbys than the default.
    """
    ready = candidates(record, view, (record.owner, record.target))
    if record.state == PoolState.STRANDED:
        if not is_automatic(record, view) and (target := best_reachable(record, view, record.owner)):
            text = f"failover is Manual, and {record.owner} is unfit: 'bgplb pool move' gives the pool to {target}"
            return [Condition("OrderAwaited", "OwnerUnfit", text)]
        return [Condition("NoStandby", "OwnerUnfit", "the owner is unfit and no gateway is ready")]
    required = view.group.standbys if view.group is not None else 1
    if not record.owner:
        return []
    removed = view.group.leaving if view.group is not None else ()  # one may finish connections for a long time
    is_only_gateway = all(name == record.owner or name in absent or name in removed for name in view.gateways)
    if (
        is_only_gateway
        and required <= 1
        and view.group is not None
        and not (required and lost_node(record, view.group))
    ):
        limit = f" that may hold {pool_name(record.name)}" if view.placement.excluded else ""
        text = f"{record.owner} is the only gateway{limit}, so there is no standby"
        return [] if absent else [Condition(SINGLE_GATEWAY, "NoOtherGateway", text)]
    if len(ready) >= required:
        return []
    reasons = _unready_reasons(record, view, ready)
    if not ready:
        return [Condition("NoStandby", "NoneReady", reasons)]
    return [Condition("FewStandbys", "FewerThanWanted", f"{len(ready)} of {required} are ready; {reasons}")]


def _unready_reasons(record: PoolRecord, view: PoolView, ready: Sequence[str]) -> str:
    others = [g for g in view.gateways.values() if g.name not in (record.owner, *ready)]
    taking_over = {record.target: "taking over"}
    reasons = {g.name: taking_over.get(g.name) or ", ".join(g.not_ready) or str(g.health) for g in others}
    return "; ".join(f"{name}: {reason}" for name, reason in reasons.items()) or "no other gateway"


def _edge_views(record: PoolRecord, view: PoolView) -> dict[str, EdgeView]:
    edges: dict[str, EdgeView] = {}
    for name, liveness in view.edges.items():
        report, stored = view.edge_reports.get(name), record.edges.get(name, EdgeView())
        incarnation = _incarnation(stored, liveness, record.epoch)
        if report is None:
            edges[name] = EdgeView(stored.epoch, stored.owner, stored.phase, incarnation)
            continue
        phase = "installed" if report.installed else "withdrawn" if report.withdrawn else "pending"
        edges[name] = EdgeView(report.epoch, report.owner, "removed" if report.removed else phase, incarnation)
    return edges


def _incarnation(stored: EdgeView, liveness: Liveness, epoch: int) -> str:
    """Return the edge's incarnation to keep in the pool's record: the current one if the epoch is valid for it.

    Otherwise the recorded one is kept, and `fsm.pool.edge_epochs` decides whether a new epoch is needed.
    """
    valid = stored.any_incarnation or (not stored.incarnation and (epoch == 0 or kept_state(liveness)))
    return (incarnation_of(liveness) or stored.incarnation) if valid else stored.incarnation


def placement_conditions(record: PoolRecord, view: PoolView, absent: Collection[str]) -> Iterator[Condition]:
    """Yield the conditions of a pool that is not, or may not stay, where the user wants it.

    `absent` are the gateways on which the pool's service was never set up.
    """
    spec, group, placement = view.spec, view.group, view.placement
    if spec is None or group is None or record.state == PoolState.TERMINATING:
        return
    allowed = [name for name in view.gateways if name not in placement.excluded]
    if placement.excluded and not allowed:
        yield from _no_gateway(spec, group, view)
    elif unknown := [name for name in spec.gateways if name not in group.gateways]:
        text = f"its gateways include {name_list(unknown)}, which {group.name} does not have"
        yield Condition("UnknownGateway", "NotInGroup", text)
    if (owner := record.owner) in placement.misplaced:
        yield Condition(
            WRONG_LAN, "NotForwarded", f"{owner} is not known to be on the service's LAN, and forwards nothing"
        )
    elif owner in placement.excluded and allowed and not record.target:
        text = f"{owner} keeps the pool until it can move to {name_list(allowed)}"
        yield Condition("GatewayNotAllowed", "NoHandover", text)
    kept = placement.home.kept if placement.home else ()
    elsewhere = [name for name in kept if name not in absent and is_misplaced(spec, group, placement.home, name)]
    if owner is not None and placement.tiers and owner not in (*placement.excluded, *elsewhere):
        yield from _on_backup(record, spec, view, [name for name in allowed if name not in absent])
    yield from _other_lans(record, spec, elsewhere, view)


def _no_gateway(spec: PoolSpec, group: EdgeGatewaySpec, view: PoolView) -> Iterator[Condition]:
    home = view.placement.home
    if spec.gateways:
        reason, text = "NotInGroup", f"{group.name} has none of its gateways, {name_list(spec.gateways)}"
    elif lan := spec.lan or (home.lan if home else ""):
        reason, text = "EmptyLan", f"no gateway is known to be on its LAN, that of {lan}"
    elif len(possible := possible_lans(group, lan_hosts(spec))) > 1:
        lans = name_list(each.name for each in possible)
        reason, text = "LanUnclear", f"{name_list(lan_hosts(spec))} could be on any of these LANs: {lans}"
    elif awaited := sorted({name for each in group.lans for name in each.awaited}):
        reason, text = "LanUnclear", f"it may belong to the LAN of {name_list(awaited)}, which has not been heard yet"
    else:
        return  # no gateway has reported yet
    yield Condition("NoGatewayAllowed", reason, text)


def _on_backup(record: PoolRecord, spec: PoolSpec, view: PoolView, gateways: list[str]) -> Iterator[Condition]:
    tier = view.placement.tier
    better = [name for name in gateways if tier(name) < tier(record.owner)]
    if not better:
        return
    delays = {name: each.delay_s for name, each in view.failback.items()}
    answers = current_answers(spec, view.gateways, view.node_reports)
    disputing = disputing_gateways(record.owner or "", answers, view.group)
    preferred = min(better, key=lambda x: (not view.gateways[x].usable, x in disputing, tier(x), delays.get(x, 0), x))
    if record.state == PoolState.HELD or not is_automatic(record, view):
        outlook = f"it does not return to {preferred} by itself"
    elif preferred in disputing:
        outlook = f"it does not return to {preferred} while that has another address for the backend's name"
    else:
        outlook = f"it returns to {preferred} once that has worked for {delays.get(preferred, 0)} s"
    yield Condition(ON_BACKUP, "PreferredGatewayUnused", f"traffic uses the backup gateway {record.owner}; {outlook}")


def _other_lans(record: PoolRecord, spec: PoolSpec, elsewhere: list[str], view: PoolView) -> Iterator[Condition]:
    """Warn of the standbys on another LAN that the pool keeps from before the LANs were known."""
    if not elsewhere or view.placement.home is None:
        return
    hosts, lan = name_list(lan_hosts(spec)), view.placement.home.lan
    if record.owner in elsewhere:
        text = f"{record.owner} is not on the LAN of {lan}, so its {hosts} may be another device"
        yield Condition("OnOtherLan", "KeptStandby", text)
    else:
        risk = f"standby {name_list(elsewhere)} is not on the LAN of {lan}, so its {hosts} may be another device"
        fix = f"bgplb expose PORTS --lan {lan} drops that standby, and --via keeps it (docs/guides/homes.md)"
        yield Condition("StandbyOnOtherLan", "KeptStandby", f"warning: {risk}; {fix}")
