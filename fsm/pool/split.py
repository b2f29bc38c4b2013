"""Reconciles the edges that each execute a pool's plans by themselves.

With `PerEdge` or `decidedBy: edges` they do so at any time, and otherwise only while no leader answers them.

All edges hold the same plans, so an epoch names the same gateway everywhere. The pool's record follows the edge with
the lowest epoch. An edge with a higher one is *ahead*: it rejects commands until the pool gets a new epoch. The pool is
*split* while such an edge routes to a gateway other than the owner.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import cycle, islice

from fsm.health.gateway import FORWARDING, UNREACHABLE, GatewayView
from fsm.health.local_traffic import loses_endpoints
from fsm.pool.view import PoolView, fresh_edges, may_diverge, may_split
from fsm.records import Condition, EdgeGatewaySpec, EdgePoolReport, Plan, PoolRecord, PoolSpec
from fsm.types import MAX_REPORT_LAG_MS

EDGES_SPLIT = "EdgesSplit"
RESERVE_PLANS, RESERVE_GATEWAYS = 30, 4
RECONNECTED_S = 30.0
"""A split that the leader finds this soon after it regained contact with the gateways arose in its absence."""


def reserve_targets(record: PoolRecord, view: PoolView, targets: tuple[str, ...]) -> tuple[str, ...]:
    """Return the gateways for the plans after those for `targets`, which carry an edge through a long loss of etcd.

    For independent edges they take turns, including the owner and those that are down now. The edge skips any that
    does not reply. A fallback ends with the owner, which the edge may have left for a brief fault of its own path.
    """
    if view.group is None or record.owner is None or not may_diverge(view):
        return ()
    if not may_split(view):
        return (record.owner,) if targets else ()
    if not view.group.independent_edges:
        return ()
    placement = view.placement
    barred = placement.excluded.union(name for name, each in view.gateways.items() if each.unsupported)
    in_service = (name for name, each in view.gateways.items() if not each.drained and name not in barred)
    others = sorted(set(in_service) - {record.owner}, key=lambda name: (placement.tier(name), name))
    standbys = tuple(dict.fromkeys((*targets, *others)))[: RESERVE_GATEWAYS - 1]
    rotation = (*standbys, record.owner) if record.owner not in barred else standbys
    turns = cycle(rotation if standbys else ())
    return tuple(islice(turns, len(targets), len(targets) + RESERVE_PLANS))


def armed_plans(record: PoolRecord, group: EdgeGatewaySpec | None) -> tuple[Plan, ...]:
    """Return the pool's plans and their reserve. Only independent edges keep a reserve that follows no plan."""
    has_reserve = record.plan or (group is not None and group.independent_edges)
    return (*record.plan, *record.reserve) if has_reserve else ()


def chosen_in_absence(record: PoolRecord, view: PoolView) -> GatewayView | None:
    """Return the gateway to which edges failed the pool over while the leader was away, if all could use it.

    The clients are on that gateway, whereas an edge that was away with the leader has none.
    """
    if view.in_contact_s >= RECONNECTED_S:
        return None
    latest = max(edges_ahead(record, view).values(), key=lambda report: report.epoch, default=None)
    gateway = view.gateways.get(latest.owner or "") if latest and latest.owner != record.owner else None
    return (
        None
        if gateway is None
        or gateway.drained
        or gateway.unsupported
        or gateway.name in view.placement.excluded
        or loses_endpoints(view.spec, record.owner, gateway.name)
        else gateway
    )


def with_partial_paths(
    gateways: Mapping[str, GatewayView], spec: PoolSpec, group: EdgeGatewaySpec | None = None
) -> Mapping[str, GatewayView]:
    """Return the gateways' health, in which for a `PerEdge` pool one that only some edges reach counts as answering."""
    return reachable_from_any_edge(gateways) if spec.may_split_in(group) else gateways


def reachable_from_any_edge(gateways: Mapping[str, GatewayView]) -> Mapping[str, GatewayView]:
    """Return the gateways' health, in which one that only some edges reach counts as answering."""
    partial = (g for g in gateways.values() if g.unreachable_from and any(j in FORWARDING for j in g.by_edge.values()))
    return {**gateways, **{gateway.name: replace(gateway, reachable=True) for gateway in partial}}


def edges_ahead(record: PoolRecord, view: PoolView) -> dict[str, EdgePoolReport]:
    """Return the reports of the live edges that are ahead of the pool's record."""
    return {e: r for e, r in view.edge_reports.items() if r.epoch > record.epoch and e in fresh_edges(view)}


def edge_choices(record: PoolRecord, reports: Mapping[str, EdgePoolReport]) -> dict[str, str]:
    """Return, by edge, the gateway that it uses in place of the one that the leader assigned."""
    assigned = record.target or record.owner
    return {e: r.owner for e, r in reports.items() if r.epoch > record.epoch and r.owner and r.owner != assigned}


def edges_needing_command(record: PoolRecord, view: PoolView) -> tuple[str, ...]:
    """Return the edges that are ahead and must accept a command now, without waiting for the split to end.

    A new epoch takes such an edge back to the owner, and gives it new plans in case it cannot reach that.
    """
    return tuple(
        edge
        for edge, report in edges_ahead(record, view).items()
        if report.owner == record.owner or _is_stranded(edge, report, view) or _misses_mappings(edge, report, view)
    )


def _is_stranded(edge: str, report: EdgePoolReport, view: PoolView) -> bool:
    """Whether the edge has lost the gateway that it failed over to, although it reaches another one."""
    health = {name: gateway.by_edge.get(edge) for name, gateway in view.gateways.items()}
    lost = report.owner not in health or health[report.owner] in UNREACHABLE
    return lost and any(verdict in FORWARDING for verdict in health.values())


def _misses_mappings(edge: str, report: EdgePoolReport, view: PoolView) -> bool:
    """Whether a command that the edge rejected has changed the pool's port mappings."""
    if edge not in view.commands:
        return False
    command, revision = view.commands[edge]
    return revision > report.revision and report.mapped != command.mapped


def rejoining_edges(record: PoolRecord, view: PoolView, damped: bool) -> tuple[str, ...]:
    """Return the edges on a detour if they can return to the pool's owner now.

    While the pool is `damped`, they stay on a gateway that serves their clients as well as the owner would.
    """
    reports, owner = edges_ahead(record, view), view.gateways.get(record.owner or "")
    found = edge_choices(record, reports)
    if not found or owner is None or not owner.ready:
        return ()
    if not may_split(view) and _has_edge_just_returned(view):
        return ()  # it may be about to report the same failover
    # An edge's report on the pool may overtake the one on the owner's failure, so one must confirm the owner itself.
    if record.announce and all(owner.name not in reports[edge].announced_by for edge in found):
        return ()
    if view.spec is not None and view.spec.session_addresses:
        return tuple(found)  # only one of the gateways has them
    usable = {n for n, g in view.gateways.items() if g.usable and not loses_endpoints(view.spec, owner.name, n)}
    return () if damped and usable.issuperset(found.values()) else tuple(found)


def _has_edge_just_returned(view: PoolView) -> bool:
    settled_s = view.now_s - MAX_REPORT_LAG_MS / 1000
    return any(view.edges[name].fresh_since_s > settled_s for name in fresh_edges(view))


def split_conditions(record: PoolRecord, spec: PoolSpec, reports: Mapping[str, EdgePoolReport]) -> list[Condition]:
    """Return a condition if the pool's edges route to different gateways because some failed over by themselves."""
    if not spec.may_diverge or not edge_choices(record, reports) or len({r.owner for r in reports.values()}) < 2:
        return []
    routes = ", ".join(f"{edge} uses {report.owner}" for edge, report in reports.items() if report.owner)
    return [Condition(EDGES_SPLIT, "FailedOverAtSomeEdges", f"{routes}; a connection that changes its edge breaks")]
