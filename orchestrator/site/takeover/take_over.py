"""Plans the take-over of an IPAddressPool. No I/O.

The edges serve the pool before MetalLB's speakers stop announcing it, and no step makes MetalLB revoke an address.
"""

from collections.abc import Iterator, Mapping
from functools import partial

import msgspec

from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.kube.api.resources import POOLS, SERVICES, Json, Object
from orchestrator.kube.metallb.advertisements import ADDRESS_POOLS, matches
from orchestrator.kube.metallb.ownership import MANAGED_BY, MANAGED_LABELS, is_managed, spans_of
from orchestrator.kube.services.retention import is_in_pool
from orchestrator.kube.services.service import Service
from orchestrator.kube.status.patches import FOREIGN_POOL
from orchestrator.site.takeover import translation
from orchestrator.site.takeover.inventory import Advertisement, Annotated, Inventory
from orchestrator.site.takeover.translation import allocation_fields, manifest_of, validated
from orchestrator.site.takeover.workflow import Change, Plan, Step, Wait, annotate, condition_of, patch

_NOT_OURS = {"key": MANAGED_BY, "operator": "NotIn", "values": [MANAGED_LABELS[MANAGED_BY]]}
_NO_STATUS = "no orchestrator has reported its status"


def plan_take_over(cluster: Inventory, name: str, edge_gateway: str = "") -> Plan:
    """Return the steps that remain. Raises BgplbError if a Service would lose its address, or for bad input."""
    address_pool, existing = cluster.address_pool(name), cluster.pools.get(name)
    _refuse_overlaps(cluster, address_pool)
    _refuse_old_metallb(cluster, address_pool)
    steps: list[Step] = []
    if existing is None:
        spec = allocation_fields(address_pool) | {"gatewayRef": _edge_gateway(cluster, edge_gateway)}
        manifest = manifest_of(name, spec, cluster.group)
        pool = validated(manifest, f"from IPAddressPool/{name}")
        text = f"create EIPPool {name} with {name_list(spec['addresses'])}"
        steps.append(Change(text, "APPLY", f"{POOLS.path}/{name}", manifest))
    else:
        manifest = manifest_of(name, existing.spec, cluster.group)
        pool = validated(manifest, "")
        _check_existing(cluster, existing, pool, edge_gateway)
    changes = [*_silence(cluster, address_pool), *_adopt(cluster, address_pool), *_name_pool(cluster, name)]
    if steps or changes:
        is_served = partial(_not_served, address_pool.metadata.namespace)
        steps += Wait(f"wait until the edges serve {name}", name, is_served), *changes
        steps.append(Wait(f"wait until bgplb manages IPAddressPool {name}", name, _not_allocatable))
    return Plan(steps, [*_notes(cluster, address_pool, pool)], manifest)


def _edge_gateway(cluster: Inventory, chosen: str) -> str:
    known = cluster.edge_gateways
    if not known:
        text = f"the cluster has no EdgeGateway of {cluster.group}; install bgplb first, see docs/start/kubernetes.md"
        raise BgplbError(ExitCode.PREREQUISITE, text)
    if chosen and chosen not in known:
        raise BgplbError(ExitCode.NOT_FOUND, f"--edge-gateway {chosen!r}: must be one of {name_list(known)}")
    if not chosen and len(known) > 1:
        raise BgplbError(ExitCode.BAD_INPUT, f"choose one of {name_list(known)} with --edge-gateway")
    return chosen or known[0]


def _refuse_overlaps(cluster: Inventory, address_pool: Annotated) -> None:
    name, spans = address_pool.metadata.name, spans_of(address_pool)
    for other, pool in cluster.pools.items():
        if other != name and any(intersects(one, each) for one in spans for each in spans_of(pool)):
            delete = f"kubectl annotate eip {other} {cluster.key('delete-in-use')}=yes; kubectl delete eip {other}"
            text = f"EIPPool {other} has addresses of IPAddressPool {name}, which only an EIPPool of that name can keep"
            raise BgplbError(ExitCode.REFUSED, f"{text}; delete it first: {delete}")


def _refuse_old_metallb(cluster: Inventory, address_pool: Annotated) -> None:
    """Its annotations have other names, so the plan would see none of its Services, and it would ignore our pins."""
    name, spans = address_pool.metadata.name, spans_of(address_pool)
    unrecorded = (each for each in cluster.services if not each.allocated_from)
    holders = [x.key for x in unrecorded if any(intersects(span(one), each) for one in x.addresses for each in spans)]
    if holders and not cluster.services_of(name):
        text = f"IPAddressPool {name} is in use, but no metallb.io/ip-allocated-from-pool is on {name_list(holders)}"
        raise BgplbError(ExitCode.PREREQUISITE, f"{text}; upgrade MetalLB to 0.14.9 or later first")


def _check_existing(cluster: Inventory, existing: Annotated, pool: PoolSpec, edge_gateway: str) -> None:
    """Refuse an EIPPool that its author has written so that MetalLB would revoke an address."""
    title, address_pool = f"EIPPool/{pool.name}", cluster.address_pool(pool.name)
    if existing.metadata.deletion_timestamp is not None:
        raise BgplbError(ExitCode.REFUSED, f"{title} is being deleted; wait until it is gone")
    if edge_gateway not in ("", pool.gateway_ref):
        raise BgplbError(ExitCode.BAD_INPUT, f"--edge-gateway {edge_gateway!r}: {title} has {pool.gateway_ref}")
    if is_managed(address_pool) or not (services := cluster.services_of(pool.name)):
        return
    for service, address in ((each, address) for each in services for address in sorted(each.addresses)):
        if field := _field_against(pool, address):
            text = f"the Service {service.key} would lose {address}; change that field"
            raise BgplbError(ExitCode.REFUSED, f"{title}: spec.{field}: {text}")
    theirs = allocation_fields(address_pool).get("serviceAllocation", {})
    ours = allocation_fields(existing).get("serviceAllocation", {})
    if ours.keys() - {"priority"} and ours | {"priority": 0} != theirs | {"priority": 0}:
        text = "differs from the IPAddressPool's, so Services could lose their addresses; change it after the take-over"
        raise BgplbError(ExitCode.REFUSED, f"{title}: spec.serviceAllocation: {text}")


def _field_against(pool: PoolSpec, address: str) -> str:
    if not is_in_pool(pool, address):
        return "addresses"
    if pool.avoid_buggy_ips and address.endswith((".0", ".255")):
        return "avoidBuggyIPs"
    return "reservations" if any(each.address == address for each in pool.reservations) else ""


def _silence(cluster: Inventory, address_pool: Annotated) -> Iterator[Change]:
    name, labels = address_pool.metadata.name, address_pool.metadata.labels | MANAGED_LABELS
    for each in cluster.advertisements:
        if spec := _without_pool(each, name, labels):
            yield patch(f"take {name} out of {each.title}", each.resource, each.metadata, {"spec": spec})


def _without_pool(advertisement: Advertisement, name: str, labels: Mapping[str, str]) -> Json:
    """Return the changed fields of an advertisement that would select the pool once it has these labels."""
    names = advertisement.spec.get("ipAddressPools") or []
    selectors = advertisement.spec.get("ipAddressPoolSelectors") or ([] if names else [{}])
    changed: Json = {}
    if name in names:
        changed["ipAddressPools"] = [each + translation.ADVERTISED_SUFFIX if each == name else each for each in names]
    if any(matches(each, labels) for each in selectors):
        narrowed = [_narrowed(each) if matches(each, labels) else each for each in selectors]
        # MetalLB refuses a selector that is listed twice.
        changed["ipAddressPoolSelectors"] = [each for at, each in enumerate(narrowed) if each not in narrowed[:at]]
    return changed


def _narrowed(selector: Json) -> Json:
    return selector | {"matchExpressions": [*selector.get("matchExpressions", ()), _NOT_OURS]}


def _adopt(cluster: Inventory, address_pool: Annotated) -> Iterator[Change]:
    if is_managed(address_pool):
        return
    known = address_pool.metadata
    before = translation.origin_of(cluster, address_pool) or translation.Origin(
        address_pool.spec,
        known.labels.get(MANAGED_BY),
        {key: value for key, value in known.annotations.items() if key in translation.KEEP_ANNOTATIONS},
        [each.key for each in cluster.services_of(known.name) if each.metallb_pool is None],
    )
    annotations = translation.KEEP_ANNOTATIONS | {
        cluster.key(translation.ORIGIN_ANNOTATION): msgspec.json.encode(before).decode()
    }
    body = {"metadata": {"labels": MANAGED_LABELS, "annotations": annotations}}
    yield patch(f"label IPAddressPool {known.name} as bgplb's", ADDRESS_POOLS, known, body)


def _name_pool(cluster: Inventory, name: str) -> Iterator[Change]:
    """With this annotation, bgplb keeps a Service's address. One that names another EIPPool is on its way there."""
    for service in cluster.services_of(name):
        if service.pool != name and service.pool not in cluster.pools:
            text = f"annotate the Service {service.key}, which keeps {_addresses(service)}"
            yield annotate(text, SERVICES, service.metadata, {cluster.key("eip-pool"): name})


def _addresses(service: Service) -> str:
    return " and ".join(sorted(service.addresses))


def _notes(cluster: Inventory, address_pool: Annotated, pool: PoolSpec) -> Iterator[str]:
    services = cluster.services_of(pool.name)
    if local := [each.key for each in services if each.local]:
        yield f"with externalTrafficPolicy Local, these need a pod on a gateway: {name_list(local)}"
    if pool.auto_assign:
        yield f"new Services that name no pool can get addresses of {pool.name}, because autoAssign is true"
    elif address_pool.spec.get("autoAssign", True):
        yield f"new Services must now name {pool.name}, because the EIPPool has no autoAssign"


def _not_served(namespace: str, pool: Object | None) -> str:
    ready, allocatable = condition_of(pool, "Ready"), condition_of(pool, "Allocatable")
    if ready.get("status") != "True":
        return str(ready.get("message", _NO_STATUS))
    if allocatable.get("reason") == FOREIGN_POOL or allocatable.get("message", "").startswith(f"{namespace}/"):
        return ""
    return f"{allocatable.get('message', _NO_STATUS)}; check that the chart has metallbNamespace={namespace}"


def _not_allocatable(pool: Object | None) -> str:
    allocatable = condition_of(pool, "Allocatable")
    return "" if allocatable.get("status") == "True" else str(allocatable.get("message", _NO_STATUS))
