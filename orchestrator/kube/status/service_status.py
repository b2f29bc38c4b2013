"""Computes the Served condition and the public address of Local, port-sharing and outbound Services. No I/O."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from fsm.health.local_traffic import NOT_ON_OWNER, ON_NO_GATEWAY, local_services, unanswered_services
from fsm.health.replacement import limits_of_service, plugin_of
from fsm.health.served import availability_of, doubt_about, placed_shards
from fsm.health.service_probe import latest_results
from fsm.health.shared_ports import claim_faults
from fsm.records import EdgeGatewaySpec, NodeReport, PoolRecord, PoolSpec
from fsm.records.cluster import OUTBOUND_PODS
from fsm.records.service_probes import ServiceProbeResult, service_label
from fsm.shards import shard_label
from fsm.text import name_list
from fsm.types import NO_ENDPOINTS, PoolState
from orchestrator.kube.services.service import MAX_MESSAGE_LENGTH, Served, Service
from orchestrator.kube.services.service_annotations import Reason
from orchestrator.kube.status.pools import UNCONFIRMED
from orchestrator.store.cache import StoreCache

SERVED_REASON = "Served"
"""The reason of a condition that is true."""
_DECLINED = {"in-use": "PortInUse", "uplink": "NoPublicAddress", "blocked": "PortBlocked"}


def public_address(pool: PoolSpec | None, group: EdgeGatewaySpec | None) -> str:
    """Return the edges' endpoints, separated by commas, if the pool shares ports of their addresses; otherwise ""."""
    shares = pool is not None and bool(pool.shared_ports)
    return ",".join(edge.endpoint for edge in group.edges)[:MAX_MESSAGE_LENGTH] if shares and group is not None else ""


def served_condition(
    service: Service, pool: str, refused: Sequence[Reason], cache: StoreCache, unconfirmed: Collection[str]
) -> Served | None:
    """Return whether clients reach a Service of `pool`, or None if unknown. `refused` is what it was denied."""
    spec, record = cache.pool_specs().get(pool), cache.pools.get(pool)
    group = cache.groups().get(spec.gateway_ref) if spec is not None else None
    if spec is None or group is None or record is None:
        return None
    key, shards = service.key, placed_shards(cache.shard_records(pool))
    reports = ((edge.name, cache.reports.get(("edge", edge.name))) for edge in group.edges)
    faults = [(edge, fault) for edge, report in reports if report is not None for fault in report.faults]
    declined = [(claim, edge, fault) for claim, edge, fault in claim_faults(spec, faults) if claim.service == key]
    claims = {claim for claim in spec.services.claims if claim.service == key} if spec.services is not None else set()
    ports = {claim.mapping.label for claim in claims - {claim for claim, _, _ in declined}}
    address = public_address(spec, group) if ports else ""
    edges = [edge.name for edge in group.edges]
    probes = {shard.name: latest_results(edges, cache.edge_pool_reports(shard.id, edges)) for shard in shards}
    reasons = [
        *refused,
        *((_DECLINED.get(fault.kind, "PortInUse"), f"on {edge}, {fault.detail}") for _, edge, fault in declined),
        *(reason for shard in shards for reason in _without_endpoint(key, spec, shard, probes[shard.name])),
        *(_outbound_faults(group, cache) if service.outbound is not None else ()),
    ]
    # Source ranges alone give a Service no condition, which every failover would have to rewrite.
    if reasons or not service.restricted or spec.shared_ports or service.local or service.outbound is not None:
        reasons += _pool_down(shards)
    for shard in shards:
        if isinstance(owner := cache.reports.get(("node", shard.owner or "")), NodeReport):
            reasons += limits_of_service(key, spec, plugin_of(owner), len(group.edges))
    if reasons:
        message = "; ".join(dict.fromkeys(message for _, message in reasons))
        return Served(reasons[0][0], message[:MAX_MESSAGE_LENGTH], address)
    if service.local and not any(each.name == key for each in local_services(spec)):
        return Served("EndpointsUnknown", "bgplb cannot read its EndpointSlices; see 'bgplb status'", address)
    texts = [f"clients connect to {address} on {name_list(ports)}"] if ports else []
    if service.local and not ports:
        has_pods = any(each.name == key and each.gateways for each in local_services(spec))
        texts.append(f"the gateway of its pool {'has' if has_pods else 'serves it without'} an endpoint")
    texts += ["its pods reach the internet from its address"] if service.outbound is not None else []
    doubts = [doubt_about(shard, shard.owner not in unconfirmed) for shard in shards]
    silent = {label for results in probes.values() for result in results for label in result.silent}
    doubts += (f"an edge gets no answer from {x}" for x in sorted(service.addresses) if service_label(key, x) in silent)
    if texts and (doubt := next(filter(None, doubts), "")):
        return Served(UNCONFIRMED, doubt, address)
    return Served(SERVED_REASON, "; ".join(texts)[:MAX_MESSAGE_LENGTH], address) if texts else None


def _outbound_faults(group: EdgeGatewaySpec, cache: StoreCache) -> Iterator[Reason]:
    for gateway in group.gateways:
        report = cache.reports.get(("node", gateway))
        for fault in report.faults if report is not None else ():
            if fault.kind == OUTBOUND_PODS:
                yield "OutboundBlocked", f"on {gateway}, {fault.detail}; {fault.fix}"


def _without_endpoint(
    key: str, spec: PoolSpec, record: PoolRecord, probes: Collection[ServiceProbeResult]
) -> Iterator[Reason]:
    for each in unanswered_services(spec, record.owner, probes) if record.owner else ():
        if each.name != key:
            continue
        start = f"externalTrafficPolicy is Local, and {each.address} has"
        if each.proxied:
            yield ON_NO_GATEWAY, f"{start} no answer from Cilium's proxy on {record.owner}"
            continue
        if not each.gateways:
            yield ON_NO_GATEWAY, f"{start} no ready endpoint on any gateway; run a pod on a gateway node"
            continue
        reason = "no ready gateway serves more of its Services"
        if record.state == PoolState.HELD or spec.manual:
            reason = "it is held" if record.state == PoolState.HELD else "its failover is Manual"
        stays = f"EIPPool {spec.name} stays on {record.owner} because {reason}"
        yield NOT_ON_OWNER, f"{start} endpoints only on {name_list(each.gateways)}; {stays}"


def _pool_down(shards: Sequence[PoolRecord]) -> Iterable[Reason]:
    # `_without_endpoint` explains NO_ENDPOINTS for each Service.
    answers = {shard_label(each.name): availability_of(each, ignoring=NO_ENDPOINTS) for each in shards}
    down = {name: answer.message for name, answer in answers.items() if not answer.served}
    part = f", shard {name_list(down)}" if len(down) < len(shards) else ""
    return [("PoolDown", f"EIPPool {shards[0].name}{part}: {next(iter(down.values()))}")] if down else []
