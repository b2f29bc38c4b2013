"""Detects service and forwarding faults that cut off a pool's clients although a gateway owns the pool.

The leader and `bgplb status` share this code. `fsm.health.served` decides from these conditions if a pool is served.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace
from ipaddress import ip_network

from fsm.health.gateway import GatewayView
from fsm.health.local_traffic import endpoint_conditions
from fsm.health.service import with_service
from fsm.health.shared_ports import claim_faults, refusal_conditions
from fsm.pool.split import with_partial_paths
from fsm.problems import FaultKind
from fsm.records import Condition, EdgeGatewaySpec, EdgePoolReport, NodePoolReport, PathFault, PoolSpec
from fsm.records.forwarding import digest, unfiltered_digest
from fsm.records.service_probes import ServiceProbeResult
from fsm.types import EDGE_DOWN, FAMILY_DOWN, FILTERS_PENDING, NOT_MAPPED, PATH_BLOCKED, Health, NotReady


def health_for_pool(
    gateways: Mapping[str, GatewayView],
    spec: PoolSpec,
    reports: Mapping[str, NodePoolReport],
    group: EdgeGatewaySpec | None = None,
) -> Mapping[str, GatewayView]:
    """Return each gateway's health, adjusted for the pool's health check results and for forwarding faults.

    A gateway with a forwarding fault keeps the pool, but is not ready as a standby unless all gateways have such a
    fault.
    """
    gateways = with_service(with_partial_paths(gateways, spec, group), spec, reports, group)
    faulty = [view for view in gateways.values() if view.faults and any(blocks(f, spec.addresses) for f in view.faults)]
    if len(faulty) in (0, len(gateways)):
        return gateways
    text = "it does not forward the pool's traffic"
    unready = (view.not_ready_because(NotReady.NOT_FORWARDING, text) for view in faulty)
    return {**gateways, **{view.name: replace(view, usable=False, blocked=True) for view in unready}}


def is_observed(owner: GatewayView) -> bool:
    """Whether a pool's owner reports, or an edge has a result for it."""
    return owner.heartbeat_fresh or owner.reachable or bool(set(owner.by_edge.values()) - {Health.NONE})


def path_conditions(
    spec: PoolSpec, owner: GatewayView, edges: Collection[str], reports: Mapping[str, EdgePoolReport] | None
) -> list[Condition]:
    """Return the EdgeDown, PathBlocked, FiltersPending and FamilyDown conditions of the pool's path through `owner`.

    A fault on one edge raises no condition while another edge works. `reports` are the edges' reports on the pool.
    """
    unmapped, updating = _edges_behind(spec, reports or {})
    if not (unmapped or updating or owner.dead_edges or owner.faults or owner.edge_faults or owner.lost_family):
        return []
    conditions = []
    if set(edges) <= set(owner.dead_edges):
        text = f"{', '.join(edges)}: no heartbeat from the agent, and {owner.name} receives nothing through the tunnel"
        conditions.append(Condition(EDGE_DOWN, "NoEdgeAlive", text))
    declined = [fault for _, _, fault in claim_faults(spec, owner.edge_faults)]  # these affect only one Service
    blocking = {edge: f for edge, f in owner.edge_faults if blocks(f, spec.addresses) and f not in declined}
    if not set(edges) <= {*blocking, *owner.dead_edges}:
        blocking = {}
    if own := next((fault for fault in owner.faults if blocks(fault, spec.addresses)), None):
        blocking[owner.name] = own
    if blocking:
        text = "; ".join(f"{host}: {fault.detail}" for host, fault in blocking.items())
        conditions.append(Condition(PATH_BLOCKED, "NotForwarded", text))
    elif unmapped:
        refusals = (
            fault for edge, fault in owner.edge_faults if edge in unmapped and fault.kind == FaultKind.RULES_REFUSED
        )
        refusal = next((each for each in refusals if blocks(replace(each, certain=True), spec.addresses)), None)
        text = f"{', '.join(unmapped)} has not applied {_edge_settings(spec)}"
        text = f"{', '.join(unmapped)}: {refusal.detail}" if refusal else text
        conditions.append(Condition(PATH_BLOCKED, NOT_MAPPED, text))
    elif updating:
        text = f"the new lists and limits are not in force on {', '.join(updating)}"
        conditions.append(Condition(FILTERS_PENDING, "NotApplied", text))
    if owner.lost_family:
        text = f"{owner.lost_family} is down on {owner.name} and on every standby; the other family works"
        conditions.append(Condition(FAMILY_DOWN, "NoGatewayServesIt", text))
    return conditions


def _edges_behind(spec: PoolSpec, reports: Mapping[str, EdgePoolReport]) -> tuple[list[str], list[str]]:
    """Return the edges that do not confirm the pool's settings, and separately those that lack only its filters."""
    settings = spec.port_mappings, spec.proxy_neighbors, spec.source_nat
    expected = "" if spec.deleted else digest(*settings)
    behind = [edge for edge, report in reports.items() if report.mapped != expected] if expected else []
    updating = [edge for edge in behind if reports[edge].unfiltered == unfiltered_digest(*settings)]
    return [edge for edge in behind if edge not in updating], updating


def _edge_settings(spec: PoolSpec) -> str:
    """Name the pool's settings that an edge must apply."""
    if any(mapping.is_filtered or mapping.is_limited for mapping in spec.port_mappings):
        return "portMappings with their lists and limits"
    return "the source NAT for outbound traffic" if spec.source_nat else "portMappings or proxyNeighbors"


def kubernetes_conditions(
    spec: PoolSpec, owner: GatewayView, probes: Collection[ServiceProbeResult]
) -> list[Condition]:
    """Return the conditions that name the pool's Kubernetes Services which lack an endpoint or a port."""
    return [*endpoint_conditions(spec, owner.name, probes), *refusal_conditions(spec, owner.edge_faults)]


def blocks(fault: PathFault, prefixes: Collection[str]) -> bool:
    """Return whether a forwarding fault is confirmed to block client traffic to any of `prefixes`."""
    if not fault.certain or not fault.prefixes:
        return fault.certain
    ours = [ip_network(prefix) for prefix in prefixes]
    return any(net.overlaps(theirs) for theirs in map(ip_network, fault.prefixes) for net in ours)
