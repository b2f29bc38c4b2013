"""Compares gateways by the endpoints of a pool's Services with `externalTrafficPolicy: Local`.

kube-proxy drops the traffic of such a Service on a node without one of its endpoints. That is no fault of the gateway,
so it changes a pool's choice among gateways but not their health.
"""

from collections.abc import Iterable, Mapping

from fsm.listing import few
from fsm.records import Condition, PoolSpec
from fsm.records.services import LocalService
from fsm.types import NO_ENDPOINTS
from fsm.witness import GatewayView

LONGEST_BACKOFF_MS = 4000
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


def unserved(spec: PoolSpec | None, gateway: str | None) -> list[LocalService]:
    """Return the pool's Local Services that have no endpoint on `gateway`."""
    return [each for each in local_services(spec) if gateway not in each.gateways]


def shortfall(spec: PoolSpec | None, gateway: str | None) -> tuple[int, int, int]:
    """Count the Local Services that are unserved, terminating and starting on `gateway`. Lower is better."""
    services = local_services(spec)
    terminating = sum(gateway in each.terminating for each in services)
    return len(unserved(spec, gateway)), terminating, sum(gateway in each.starting for each in services)


def by_endpoints(spec: PoolSpec | None, gateways: tuple[str, ...]) -> tuple[str, ...]:
    """Sort gateways by how well they serve the pool's Local Services, keeping the order among equals."""
    return tuple(sorted(gateways, key=lambda name: shortfall(spec, name))) if local_services(spec) else gateways


def gains(spec: PoolSpec | None, owner: str | None, target: str | None) -> bool:
    """Return whether the pool's Local Services are better off on `target` than on `owner`.

    A terminating endpoint that still serves is left only once the target's kube-proxy has had time for its own.
    """
    missing, terminating, starting = shortfall(spec, target)
    return (missing, terminating + starting) < shortfall(spec, owner)[:2]


def loses(spec: PoolSpec | None, owner: str | None, target: str | None) -> bool:
    """Return whether `target` serves the pool's Local Services worse than `owner`, or cannot be relied on yet."""
    missing, terminating, starting = shortfall(spec, target)
    return (missing, terminating + starting, starting) > (*shortfall(spec, owner)[:2], 0)


def gained(spec: PoolSpec | None, owner: str | None, target: str | None) -> str:
    """Name the Local Services that have an endpoint on `target` and no ready one on `owner`."""
    lacking = (each for each in local_services(spec) if owner not in (*each.ready, *each.starting))
    return names(each for each in lacking if target in each.gateways)


def names(services: Iterable[LocalService]) -> str:
    """Join the Services' names for a message."""
    return few({each.name for each in services})


def endpoint_conditions(spec: PoolSpec, owner: str) -> list[Condition]:
    """Return a condition that names the Local Services without an endpoint on the pool's owner, if there are any."""
    missing = unserved(spec, owner)
    if not missing or spec.deleted:
        return []
    parts = []
    if nowhere := [each for each in missing if not each.gateways]:
        parts.append(f"no gateway has a ready endpoint of {names(nowhere)}")
    if elsewhere := [each for each in missing if each.gateways]:
        others = few({gateway for each in elsewhere for gateway in each.gateways})
        parts.append(f"{owner} has no ready endpoint of {names(elsewhere)}, unlike {others}")
    total = is_all_local(spec) and len(missing) == len(local_services(spec))
    text = f"externalTrafficPolicy is Local, and {'; '.join(parts)}"
    return [Condition(NO_ENDPOINTS if total else ENDPOINTS_MISSING, ON_NO_GATEWAY if nowhere else NOT_ON_OWNER, text)]


def drain_conditions(spec: PoolSpec, owner: GatewayView, gateways: Mapping[str, GatewayView]) -> list[Condition]:
    """Return a condition if the pool stays on a drained gateway because every ready one lacks endpoints."""
    if not owner.drained or not local_services(spec):
        return []
    missing = [unserved(spec, name) for name, gateway in gateways.items() if gateway.ready]
    if not missing or len(fewest := min(missing, key=len)) <= len(unserved(spec, owner.name)):
        return []
    kept = names(each for each in fewest if owner.name in each.gateways)
    text = f"{owner.name} is drained, but keeps the pool until a ready gateway has an endpoint of {kept}"
    return [Condition("DrainPending", "LocalEndpoints", text)]
