"""Plans the way back: an EIPPool ends, and its IPAddressPool stays with MetalLB. No I/O.

MetalLB's speakers announce the pool before the edges stop serving it. Only the last step needs an orchestrator.
"""

from collections.abc import Iterator

from fsm.overlap import span
from fsm.text import name_list
from orchestrator.client.errors import BgplbError, ExitCode
from orchestrator.kube.api.resources import POOLS, SERVICES, Json, Object
from orchestrator.kube.metallb.address_ranges import merge, range_text, subtract
from orchestrator.kube.metallb.advertisements import ADDRESS_POOLS, selects_any
from orchestrator.kube.metallb.ownership import MANAGED_BY, is_managed, spans_of
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION
from orchestrator.kube.status.pools import RESERVED_SUFFIX
from orchestrator.site.takeover import translation
from orchestrator.site.takeover.inventory import Annotated, Inventory
from orchestrator.site.takeover.translation import Origin, allocation_fields
from orchestrator.site.takeover.workflow import Change, Plan, Step, Wait, annotate, patch

_BEYOND_METALLB = ("reservations", "sharedPorts", "portMappings", "forwards", "outbound")


def plan_hand_back(cluster: Inventory, name: str) -> Plan:
    """Return the steps that remain. Raises BgplbError if a Service would lose its address, or for bad input."""
    address_pool, pool = cluster.address_pool(name), cluster.pools.get(name)
    for field in _BEYOND_METALLB:
        if pool is not None and pool.spec.get(field):
            raise BgplbError(ExitCode.REFUSED, f"EIPPool/{name}: spec.{field}: MetalLB cannot do this; remove it first")
    if name + RESERVED_SUFFIX in cluster.address_pools:
        text = f"IPAddressPool {name}{RESERVED_SUFFIX} still has addresses; wait until an orchestrator has removed it"
        raise BgplbError(ExitCode.REFUSED, text)
    before = translation.origin_of(cluster, address_pool)
    steps: list[Step] = [*_release(cluster, address_pool, before), *_restore_services(cluster, name, before)]
    if pool is not None and (forced := cluster.key("delete-in-use")) not in pool.metadata.annotations:
        steps.append(annotate(f"allow the deletion of EIPPool {name}", POOLS, pool.metadata, {forced: "yes"}))
    steps += (announcements := [*_announce(cluster, name)])
    if before is not None:
        annotations = (
            dict.fromkeys((*translation.KEEP_ANNOTATIONS, cluster.key(translation.ORIGIN_ANNOTATION)))
            | before.annotations
        )
        text = f"remove bgplb's annotations from IPAddressPool {name}"
        steps.append(annotate(text, ADDRESS_POOLS, address_pool.metadata, annotations))
    if pool is not None:
        steps.append(Change(f"delete EIPPool {name}", "DELETE", f"{POOLS.path}/{name}"))
        steps.append(Wait(f"wait until the edges have withdrawn {name}", name, _still_there))
    is_announced = bool(announcements) or _is_selected(cluster, address_pool, before)
    silent = f"no L2Advertisement or BGPAdvertisement selects {name}; MetalLB's speakers need one to announce it"
    return Plan(steps, [] if is_announced else [silent])


def _release(cluster: Inventory, address_pool: Annotated, before: Origin | None) -> Iterator[Change]:
    """The label and the spec change together, or the leader would undo the latter."""
    if not is_managed(address_pool):
        return
    name = address_pool.metadata.name
    if before is not None and _still_fits(cluster, name, before):
        spec: Json = dict.fromkeys(address_pool.spec) | before.spec
        if allocation := before.spec.get("serviceAllocation"):
            spec["serviceAllocation"] = dict.fromkeys(address_pool.spec.get("serviceAllocation", ())) | allocation
    else:
        spec = _tidied(address_pool)
    body = {"metadata": {"labels": {MANAGED_BY: before.managed_by if before else None}}, "spec": spec}
    text = f"give IPAddressPool {name} to MetalLB, with {name_list(spec['addresses'])}"
    yield patch(text, ADDRESS_POOLS, address_pool.metadata, body)


def _still_fits(cluster: Inventory, name: str, before: Origin) -> bool:
    """Whether the original spec says what the EIPPool does, and has every address in use."""
    original, pool = Object(spec=before.spec), cluster.pools.get(name)
    if pool is None or pool.spec.get("excluded"):
        return False
    held = (span(address) for service in cluster.services_of(name) for address in service.addresses)
    current = Object(spec={"autoAssign": False} | pool.spec)
    return allocation_fields(current) == allocation_fields(original) and not subtract(held, spans_of(original))


def _tidied(address_pool: Annotated) -> Json:
    """With even an empty `serviceAllocation`, MetalLB prefers a pool to those that have none."""
    spec: Json = {"addresses": [*map(range_text, merge(spans_of(address_pool)))]}
    return spec if "serviceAllocation" in allocation_fields(address_pool) else spec | {"serviceAllocation": None}


def _restore_services(cluster: Inventory, name: str, before: Origin | None) -> Iterator[Change]:
    """This takes two changes, because admission removes MetalLB's pool annotation together with an equal one of ours.

    In between it is empty, which outranks the older annotation.
    """
    plain = set(before.plain_services if before is not None else ())
    for service in cluster.services:
        is_halfway = not service.pool and service.metallb_pool == "" and service.allocated_from == name
        if service.pool == name:
            pin = (ADDRESSES_ANNOTATION,) if ADDRESSES_ANNOTATION in service.ours else ()
            removed = dict.fromkeys((cluster.key("eip-pool"), cluster.key("pinned"), *pin))
            kept = f", which keeps {' and '.join(sorted(service.addresses))}" if service.addresses else ""
            # Without an address and a pool's name, it could get one from any pool.
            emptied = {METALLB_ANNOTATION: "" if service.addresses else name + translation.ADVERTISED_SUFFIX}
            text = f"remove bgplb's annotations from the Service {service.key}{kept}"
            yield annotate(text, SERVICES, service.metadata, removed | emptied)
        if service.pool == name or is_halfway or service.metallb_pool == name + translation.ADVERTISED_SUFFIX:
            is_plain = service.key in plain and service.legacy_pool in ("", name) and service.addresses
            yield annotate("", SERVICES, service.metadata, {METALLB_ANNOTATION: None if is_plain else name})


def _announce(cluster: Inventory, name: str) -> Iterator[Change]:
    """An advertisement with selectors needs no change: it selects the pool again once the label is gone."""
    placeholder = name + translation.ADVERTISED_SUFFIX
    for each in cluster.advertisements:
        if placeholder in (names := each.spec.get("ipAddressPools", ())):
            restored = [*dict.fromkeys(name if entry == placeholder else entry for entry in names)]
            body = {"spec": {"ipAddressPools": restored}}
            yield patch(f"put {name} back into {each.title}", each.resource, each.metadata, body, follows_pool=True)


def _is_selected(cluster: Inventory, address_pool: Annotated, before: Origin | None) -> bool:
    labels = dict(address_pool.metadata.labels)
    if is_managed(address_pool):
        del labels[MANAGED_BY]
        labels |= {MANAGED_BY: before.managed_by} if before is not None and before.managed_by else {}
    return any(selects_any(each.spec, (address_pool.metadata.name,), labels) for each in cluster.advertisements)


def _still_there(pool: Object | None) -> str:
    return "" if pool is None else "no orchestrator has finished the EIPPool's deletion; MetalLB has the pool already"
