"""Pure functions that yield the API writes for a Service's annotations, conditions and address."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from orchestrator.kube.api.resources import SERVICES, Json
from orchestrator.kube.services.service import (
    ADDRESS_CHANGED,
    ADDRESSES_ANNOTATION,
    ANNOTATION_MANAGER,
    METALLB_ANNOTATION,
    PINNED_ANNOTATION,
    PUBLIC_ANNOTATION,
    SERVED,
    WAITING,
    Served,
    Service,
)
from orchestrator.kube.status.conditions import condition, stamped
from orchestrator.kube.status.events import event
from orchestrator.kube.status.patches import Write
from orchestrator.kube.status.pools import UNCONFIRMED
from orchestrator.kube.status.service_status import SERVED_REASON
from orchestrator.migrations.kube_objects import has_unmarked_pin

WAITING_MANAGER = "bgplb-reason"
"""The field manager of a Service's Waiting condition."""
SERVED_MANAGER = "bgplb-served"
"""The field manager of a Service's Served condition and public address."""
CHANGE_MANAGER = "bgplb-address-change"
ASSIGNMENT_MANAGER = "bgplb-address"
CONDITION_BY_MANAGER = {WAITING_MANAGER: WAITING, SERVED_MANAGER: SERVED, CHANGE_MANAGER: ADDRESS_CHANGED}


def for_service(service: Service, desired: Mapping[str, str]) -> Iterator[Write]:
    """Yield the API write, if any, that replaces the MetalLB annotations that bgplb set on a Service with `desired`.

    It uses the status subresource, the only part of a Service that bgplb may write.
    """
    current = {METALLB_ANNOTATION: service.metallb_pool, ADDRESSES_ANNOTATION: ",".join(sorted(service.asked)) or None}
    if any(current[name] != text for name, text in desired.items()) or service.ours - desired.keys():
        body = {"metadata": {"annotations": dict(desired)}} if desired else {}
        # A pin must not overwrite an address that the user has just requested.
        version = service.metadata.resource_version if service.addresses and ADDRESSES_ANNOTATION in desired else ""
        yield replace(_service_write(service, body, ANNOTATION_MANAGER), resource_version=version)


def with_pin_marker(service: Service, write: Write, in_group: Callable[[str], str]) -> Write:
    """Complete a write of `for_service` with the annotation that shows whose pin an exported Service has."""
    if write.manager != ANNOTATION_MANAGER:
        return write
    annotations, marker = (
        dict((write.body or {}).get("metadata", {}).get("annotations", {})),
        in_group(PINNED_ANNOTATION),
    )
    if ADDRESSES_ANNOTATION in annotations:
        annotations[marker] = annotations[ADDRESSES_ANNOTATION]
    if service.restored:  # a field is removed only by its sole manager, so empty it first
        annotations = dict.fromkeys((*service.ours, marker), "") | annotations
    return replace(write, body={"metadata": {"annotations": annotations}}) if annotations else write


def for_marker(service: Service) -> Iterator[Write]:
    """Yield the API write, if any, that marks a pin of ours, or unmarks one that the user has replaced."""
    is_replaced = service.marked and ADDRESSES_ANNOTATION not in service.ours
    if service.ours and service.addresses and (is_replaced or has_unmarked_pin(service)):
        current = {METALLB_ANNOTATION: service.metallb_pool, ADDRESSES_ANNOTATION: ",".join(sorted(service.asked))}
        body = {"metadata": {"annotations": {name: current[name] for name in service.ours}}}
        write = _service_write(service, body, ANNOTATION_MANAGER)
        yield replace(write, resource_version=service.metadata.resource_version)


def with_pool_event(service: Service, write: Write) -> Write:
    """Add an Event to the write that first gives MetalLB a pending Service's pool.

    Without the admission policy for that, MetalLB sees the Service earlier, and leaves a warning on it.
    """
    is_first = service.metallb_pool is None and not (service.has_ingress or service.asked)
    if write.manager != ANNOTATION_MANAGER or not is_first:
        return write
    note = f"asked MetalLB for an address of EIPPool {service.pool}; an earlier 'no available IPs' no longer applies"
    return replace(write, events=(event(service, "Normal", "PoolSelected", note, SERVICES),))


def for_waiting(service: Service, cause: tuple[str, str] | None, now: str, type_: str = WAITING) -> Iterator[Write]:
    """Yield the API write, if any, that sets or clears a Service's Waiting condition. A new reason adds an Event."""
    before = service.waits
    if cause is None and before is not None:
        yield _service_write(service, {}, WAITING_MANAGER)
    elif cause is not None and (cause != before or WAITING in service.outdated):
        events = (event(service, "Warning", *cause, SERVICES),) if before is None or before[0] != cause[0] else ()
        yield _service_write(
            service, _with_condition(service, condition(type_, True, *cause), now), WAITING_MANAGER, events
        )


def for_address_change(
    service: Service, cause: tuple[str, str] | None, now: str, in_group: Callable[[str], str]
) -> Iterator[Write]:
    """Yield the API write, if any, that sets or clears a Service's AddressChanged condition. Setting adds an Event."""
    if cause is None and service.address_changed is not None:
        yield _service_write(service, {}, CHANGE_MANAGER)
    elif cause is not None and ((is_new := cause != service.address_changed) or ADDRESS_CHANGED in service.outdated):
        body = _with_condition(service, condition(in_group(ADDRESS_CHANGED), True, *cause), now)
        warning = event(service, "Warning", "AddressChanged", cause[1], SERVICES)
        yield _service_write(service, body, CHANGE_MANAGER, (warning,) if is_new else ())


def _with_condition(service: Service, entry: Json, now: str) -> Json:
    return {"status": {"conditions": [stamped(entry, service.metadata.generation, now)]}}


def assignment(service: Service, *addresses: str) -> Write:
    """Return the API write that puts addresses into a Service's status. MetalLB keeps them only if its rules allow."""
    ingress = [{"ip": address} for address in addresses]
    return _service_write(service, {"status": {"loadBalancer": {"ingress": ingress}}}, ASSIGNMENT_MANAGER)


def for_served(service: Service, desired: Served | None, now: str, in_group: Callable[[str], str]) -> Iterator[Write]:
    """Yield the API write, if any, that sets or clears a Service's Served condition and public address.

    A new reason or public address adds an Event. `in_group` moves a name to the installation's API group.
    """
    before = service.served
    if desired == before and SERVED not in service.outdated:
        return
    if desired is None:
        yield _service_write(service, {}, SERVED_MANAGER)
        return
    reached = desired.reason == SERVED_REASON
    holds = None if desired.reason == UNCONFIRMED else reached
    body = _with_condition(service, condition(in_group(SERVED), holds, desired.reason, desired.message), now)
    if desired.address:
        body["metadata"] = {"annotations": {in_group(PUBLIC_ANNOTATION): desired.address}}
    changed = (desired.reason, desired.address) != ((before.reason, before.address) if before else (SERVED_REASON, ""))
    new_event = event(service, "Normal" if reached else "Warning", desired.reason, desired.message, SERVICES)
    yield _service_write(service, body, SERVED_MANAGER, (new_event,) if changed else ())


def _service_write(obj: Service, body: Json, manager: str, events: tuple[Json, ...] = ()) -> Write:
    resource = SERVICES.in_namespace(obj.metadata.namespace)
    return Write(resource, obj.metadata.name, body, "status", obj.metadata.uid, manager, events)
