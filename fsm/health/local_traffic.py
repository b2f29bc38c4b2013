"""Compares gateways by the endpoints of a pool's Services with `externalTrafficPolicy: Local`.

kube-proxy drops the traffic of such a Service on a node without one of its endpoints. That is no fault of the gateway,
so it changes a pool's choice among gateways but not their health.
"""

from collections.abc import Collection, Iterable, Mapping

from fsm.health.gateway import GatewayView
from fsm.records import Condition, PoolSpec
from fsm.records.cluster import LocalService
from fsm.records.service_probes import ServiceProbeResult, service_label
from fsm.text import name_list
from fsm.types import NO_ENDPOINTS

MAX_ENDPOINT_BACKOFF_MS = 4000
"""The flap damping limit for moves that follow endpoints. While the pool waits, a Service is down."""
ENDPOINTS_MISSING = "LocalEndpointsMissing"
"""The condition that the owner serves only some of the pool's Services. If it serves none, NO_ENDPOINTS applies."""
NOT_ON_OWNER, ON_NO_GATEWAY = "NoEndpointOnOwner", "NoEndpointOnAnyGateway"


def local_services(spec: PoolSpec | None) -> tuple[LocalService, ...]:
    """Return the pool's Local Services, one entry per address."""
    return spec.services.local if spec is not None and spec.services is not None else ()


def is_all_local(spec: PoolSpec | None) -> bool:
    """Return whether the pool carries Local Services and nothing else."""
    return spec is not None and spec.services is not None and bool(spec.services.local) and not spec.services.mixed


def unserved_services(spec: PoolSpec | None, gateway: str | None) -> list[LocalService]:
    """Return the pool's Local Services that have no endpoint on `gateway`."""
    return [service for service in local_services(spec) if gateway not in service.gateways]


def unanswered_services(spec: PoolSpec, owner: str, probes: Collection[ServiceProbeResult]) -> list[LocalService]:
    """Return `unserved_services` without those that the edges' probes show, or presume, to need no endpoint."""

    def is_served(service: LocalService) -> bool:
        label = service_label(service.name, service.address)
        if any(label in each.answering for each in probes):
            return True
        return service.proxied and not any(label in each.silent for each in probes)

    return [service for service in unserved_services(spec, owner) if not is_served(service)]


def endpoint_deficit(spec: PoolSpec | None, gateway: str | None) -> tuple[int, int, int]:
    """Count the Local Services that are unserved, terminating and starting on `gateway`. Lower is better."""
    services = local_services(spec)
    terminating = sum(gateway in service.terminating for service in services)
    return len(unserved_services(spec, gateway)), terminating, sum(gateway in service.starting for service in services)


def sort_by_endpoints(spec: PoolSpec | None, gateways: tuple[str, ...]) -> tuple[str, ...]:
    """Sort gateways by how well they serve the pool's Local Services, keeping the order among equals."""
    return tuple(sorted(gateways, key=lambda name: endpoint_deficit(spec, name))) if local_services(spec) else gateways


def gains_endpoints(spec: PoolSpec | None, owner: str | None, target: str | None) -> bool:
    """Return whether the pool's Local Services are better off on `target` than on `owner`.

    A terminating endpoint that still serves is left only once the target's kube-proxy has had time for its own.
    """
    missing, terminating, starting = endpoint_deficit(spec, target)
    return (missing, terminating + starting) < endpoint_deficit(spec, owner)[:2]


def loses_endpoints(spec: PoolSpec | None, owner: str | None, target: str | None) -> bool:
    """Return whether `target` serves the pool's Local Services worse than `owner`, or cannot be relied on yet."""
    missing, terminating, starting = endpoint_deficit(spec, target)
    return (missing, terminating + starting, starting) > (*endpoint_deficit(spec, owner)[:2], 0)


def gained_services(spec: PoolSpec | None, owner: str | None, target: str | None) -> str:
    """Name the Local Services that have an endpoint on `target` and no ready one on `owner`."""
    not_ready = (service for service in local_services(spec) if owner not in (*service.ready, *service.starting))
    return service_names(service for service in not_ready if target in service.gateways)


def service_names(services: Iterable[LocalService]) -> str:
    return name_list({service.name for service in services})


def endpoint_conditions(spec: PoolSpec, owner: str, probes: Collection[ServiceProbeResult]) -> list[Condition]:
    """Return a condition that names the Local Services without an endpoint on the pool's owner, if there are any."""
    missing = unanswered_services(spec, owner, probes)
    if not missing or spec.deleted:
        return []
    parts = []
    nowhere = [service for service in missing if not service.gateways]
    if without_pods := [service for service in nowhere if not service.proxied]:
        parts.append(f"no gateway has a ready endpoint of {service_names(without_pods)}")
    if proxied := [service for service in nowhere if service.proxied]:
        parts.append(f"Cilium's proxy on {owner} does not answer for {service_names(proxied)}")
    if elsewhere := [service for service in missing if service.gateways]:
        others = name_list({gateway for service in elsewhere for gateway in service.gateways})
        parts.append(f"{owner} has no ready endpoint of {service_names(elsewhere)}, unlike {others}")
    total = is_all_local(spec) and len(missing) == len(local_services(spec))
    text = f"externalTrafficPolicy is Local, and {'; '.join(parts)}"
    return [Condition(NO_ENDPOINTS if total else ENDPOINTS_MISSING, ON_NO_GATEWAY if nowhere else NOT_ON_OWNER, text)]


def drain_conditions(spec: PoolSpec, owner: GatewayView, gateways: Mapping[str, GatewayView]) -> list[Condition]:
    """Return a condition if the pool stays on a drained gateway because every ready one lacks endpoints."""
    if not owner.drained or not local_services(spec):
        return []
    missing = [unserved_services(spec, name) for name, gateway in gateways.items() if gateway.ready]
    if not missing or len(fewest := min(missing, key=len)) <= len(unserved_services(spec, owner.name)):
        return []
    affected = service_names(service for service in fewest if owner.name in service.gateways)
    text = f"{owner.name} is drained, but keeps the pool until a ready gateway has an endpoint of {affected}"
    return [Condition("DrainPending", "LocalEndpoints", text)]
