"""Pure functions that compare Kubernetes objects with their desired state and yield the API writes needed."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from fsm.listing import few
from fsm.records import PoolSpec
from orchestrator.kube.client import MANAGER
from orchestrator.kube.events import event, news_of_move, news_of_pool
from orchestrator.kube.in_use import AddressesInUse
from orchestrator.kube.resources import (
    GROUPS,
    PEERS,
    POOLS,
    ROUTES,
    SERVICES,
    Json,
    Object,
    Resource,
)
from orchestrator.kube.service import (
    ADDRESSES_ANNOTATION,
    METALLB_ANNOTATION,
    PUBLIC_ANNOTATION,
    SERVED,
    TELLER,
    WAITING,
    Served,
    Service,
)
from orchestrator.kube.service_status import REACHED, public_address
from orchestrator.kube.source import FINALIZER
from orchestrator.kube.status import (
    HANDSHAKE_TIME,
    RESERVED,
    Views,
    address_pools,
    condition,
    degrade,
    group_status,
    peer,
    pool_status,
    route,
)
from orchestrator.store.cache import Knowledge

OURS = {"app.kubernetes.io/managed-by": "bgplb"}
"""The label on the IPAddressPools that bgplb manages."""
KEEPER = "bgplb-finalizer"
"""The finalizer's own field manager, so that applying a spec or status does not remove the finalizer."""
EXPLAINER = "bgplb-reason"
"""The field manager of a Service's Waiting condition."""
REPORTER = "bgplb-served"
"""The field manager of a Service's Served condition and public address."""


class Shelf(Protocol):
    """A read-only cache of the Kubernetes objects of one kind, looked up by name."""

    def get(self, name: str, /) -> Object | None:
        """Return the cached Kubernetes object with this name, or None."""


@dataclass(frozen=True, slots=True)
class Write:
    """One API write: a server-side apply of `body`, or a deletion if `body` is None.

    `part` is the subresource. `uid` prevents a late write from recreating a deleted object. `news` holds the Events to
    emit after the write succeeds.
    """

    resource: Resource
    name: str
    body: Json | None
    part: str = ""
    uid: str = ""
    manager: str = MANAGER
    news: tuple[Json, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class Present:
    """The current Kubernetes objects, from the informer caches."""

    metallb: Resource
    """IPAddressPools, in the namespace where MetalLB reads them."""
    without_metallb: tuple[str, str]
    """The (reason, message) why MetalLB is unavailable; empty strings if it is available."""
    pools: Shelf
    groups: Shelf
    peers: Shelf
    routes: Shelf
    address_pools: Shelf


@dataclass(frozen=True, slots=True)
class Beside:
    """Context for computing a Kubernetes object's status: time, validation errors, used addresses, gateway health."""

    now: str
    problems: Mapping[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    used: AddressesInUse | None = None
    seen: Views = field(default_factory=dict)
    released: Sequence[Json] = ()
    """The pool's deleted Services and their last addresses."""
    announced: Sequence[str] = ()
    """MetalLB advertisements that also select the pool."""
    metallb_error: str = ""
    """Why the pool's IPAddressPool cannot be written, for example because MetalLB's webhook is down."""
    handshake_times: bool = True
    """False if the installed TunnelPeer CRD lacks the field for them."""


def for_pool(name: str, known: Knowledge, present: Present, beside: Beside) -> Iterator[Write]:
    """Yield an EIPPool's API writes in the required order: finalizer, IPAddressPools, RouteAdvertisement, status."""
    found, pool = present.pools.get(name), present.address_pools.get(name)
    record, spec = known.pools.get(name), known.pool_specs().get(name)
    cleaned_up = record is None and spec is None
    managed = [each for each in _pool_names(name) if (at := present.address_pools.get(each)) and _is_ours(at)]
    if found is not None:
        yield from _finalizer(POOLS, found, cleaned_up and not managed)
    if not present.without_metallb[0]:
        if spec is not None and not spec.deleted:
            yield from _metallb_pools(spec, present, beside.used)
        elif found is not None and _is_finalised(found, cleaned_up):
            yield from (_metallb_pool(each, None, present) for each in managed)
    yield from _route(name, known, present, beside)
    problems = beside.problems.get((POOLS.kind, name), ())
    if found is not None and (record is not None or problems or found.status) and not _is_finalised(found, cleaned_up):
        metallb = _allocatable(name, present, pool, beside.metallb_error)
        if spec is not None and spec.locator:
            metallb = condition("Allocatable", False, "EgressPool", "a NetworkGateway uses it for SNAT")
        status = pool_status(known, name, found.metadata.generation, problems, beside.used, metallb)
        status["released"] = list(beside.released)
        if address := public_address(spec, known.groups().get(spec.gateway_ref) if spec is not None else None):
            status["publicAddress"] = address
        if beside.announced and not problems:
            degrade(status, "AlsoAnnouncedByMetalLB", f"{few(beside.announced)} must exclude this pool")
        yield from status_of(POOLS, found, status, beside.now, tuple(news_of_pool(found, status)))


def _pool_names(name: str) -> tuple[str, str]:
    """Return the names of an EIPPool's two MetalLB IPAddressPools: the main one and that for reserved addresses."""
    return name, name + RESERVED


def _metallb_pools(spec: PoolSpec, present: Present, used: AddressesInUse | None) -> Iterator[Write]:
    """Yield the API writes that create, update or delete an EIPPool's main and reserved MetalLB IPAddressPools.

    An address is removed from one before it is added to the other, because MetalLB rejects overlapping pools.
    """
    if used is None and (spec.excluded or spec.reservations or spec.leaving):
        return  # the Services have not been listed yet
    wanted = address_pools(spec, used or AddressesInUse())
    main, reserved = _pool_names(spec.name)
    held = (present.address_pools.get(reserved) or Object()).spec.get("addresses", ())
    freed = set(held) - set(wanted.get(reserved, {}).get("addresses", ()))
    for name in (reserved, main) if freed else (main, reserved):
        pool, desired = present.address_pools.get(name), wanted.get(name)
        if pool is not None and not _is_ours(pool):
            continue
        wrong = desired is not None and (pool is None or not _contains(pool.spec, desired))
        if wrong or (desired is None and pool is not None):
            yield _metallb_pool(name, desired, present)


def _metallb_pool(name: str, wanted: Json | None, present: Present) -> Write:
    pool = present.address_pools.get(name)
    body = {"metadata": {"labels": OURS}, "spec": wanted} if wanted is not None else None
    return Write(present.metallb, name, body, uid=pool.metadata.uid if pool is not None else "")


def _is_finalised(found: Object, cleaned_up: bool) -> bool:
    """Whether the object is being deleted and is already gone from etcd, so that it needs no further status."""
    return cleaned_up and found.metadata.deletion_timestamp is not None


def _allocatable(name: str, present: Present, pool: Object | None, error: str) -> Json:
    """The pool's Allocatable condition: whether MetalLB can assign its addresses to Services."""
    if present.without_metallb[0]:
        return condition("Allocatable", False, *present.without_metallb)
    if pool is not None and not _is_ours(pool):
        text = f"IPAddressPool {present.metallb.namespace}/{name} is not managed by bgplb; rename it or this pool"
        return condition("Allocatable", False, "ForeignPool", text)
    if error:
        return condition("Allocatable", False, "WriteFailed", error)
    if pool is None:
        return condition("Allocatable", False, "Pending", "the IPAddressPool has not been created yet")
    return condition("Allocatable", True, "PoolWritten", f"{present.metallb.namespace}/{name}")


def _is_ours(pool: Object) -> bool:
    return all(pool.metadata.labels.get(name) == value for name, value in OURS.items())


def _route(name: str, known: Knowledge, present: Present, beside: Beside) -> Iterator[Write]:
    found, record, spec = present.routes.get(name), known.pools.get(name), known.pool_specs().get(name)
    if record is None or spec is None:
        if found is not None and record is None:
            yield Write(ROUTES, name, None, uid=found.metadata.uid)
        return
    wanted, status = route(known, record, spec)
    events = tuple(news_of_move(present.pools.get(name), found, status))
    yield from _output(ROUTES, name, found, wanted, status, beside.now, events)


def for_group(name: str, known: Knowledge, present: Present, beside: Beside) -> Iterator[Write]:
    """Yield the API writes that bring an EdgeGateway's finalizer and status up to date."""
    found = present.groups.get(name)
    if found is None:
        return
    cleaned_up = name not in known.groups()
    yield from _finalizer(GROUPS, found, cleaned_up)
    if _is_finalised(found, cleaned_up):
        return
    problems = beside.problems.get((GROUPS.kind, name), ())
    status = group_status(known, name, found.metadata.generation, problems, beside.seen)
    yield from status_of(GROUPS, found, status, beside.now)


def for_peer(name: str, known: Knowledge, present: Present, beside: Beside) -> Iterator[Write]:
    """Yield the API write, if any, that creates, updates or deletes a gateway's TunnelPeer."""
    found, seen = present.peers.get(name), beside.seen.get(name)
    group = next((group for group in known.groups().values() if name in group.gateways), None)
    if group is None:
        if found is not None:
            yield Write(PEERS, name, None, uid=found.metadata.uid)
    elif seen is not None:
        spec, status = peer(known, group, seen, found.status.get("edges", ()) if found is not None else ())
        if not beside.handshake_times:
            for edge in status["edges"]:
                edge.pop(HANDSHAKE_TIME, None)
        yield from _output(PEERS, name, found, spec, status, beside.now)


def for_service(found: Service, wanted: Mapping[str, str]) -> Iterator[Write]:
    """Yield the API write, if any, that replaces the MetalLB annotations that bgplb set on a Service with `wanted`.

    It uses the status subresource, the only part of a Service that bgplb may write.
    """
    current = {METALLB_ANNOTATION: found.metallb_pool, ADDRESSES_ANNOTATION: ",".join(sorted(found.asked)) or None}
    if any(current[name] != text for name, text in wanted.items()) or found.ours - wanted.keys():
        yield _to_service(found, {"metadata": {"annotations": dict(wanted)}} if wanted else {}, TELLER)


def for_waiting(found: Service, why: tuple[str, str] | None, now: str, type_: str = WAITING) -> Iterator[Write]:
    """Yield the API write, if any, that sets or clears a Service's Waiting condition. A new reason adds an Event."""
    before = found.waits
    if why is None and before is not None:
        yield _to_service(found, {}, EXPLAINER)
    elif why is not None and why != before:
        reason, message = why
        waiting = {"type": type_, "status": "True", "reason": reason, "message": message, "lastTransitionTime": now}
        news = (event(found, "Warning", reason, message, SERVICES),) if before is None or before[0] != reason else ()
        yield _to_service(found, {"status": {"conditions": [waiting]}}, EXPLAINER, news)


def for_served(found: Service, wanted: Served | None, now: str, in_group: Callable[[str], str]) -> Iterator[Write]:
    """Yield the API write, if any, that sets or clears a Service's Served condition and public address.

    A new reason or public address adds an Event. `in_group` moves a name to the installation's API group.
    """
    before = found.served
    if wanted == before:
        return
    if wanted is None:
        yield _to_service(found, {}, REPORTER)
        return
    reached = wanted.reason == REACHED
    stated = {"type": in_group(SERVED), "status": str(reached), "reason": wanted.reason, "message": wanted.message}
    body: Json = {"status": {"conditions": [stated | {"lastTransitionTime": now}]}}
    if wanted.address:
        body["metadata"] = {"annotations": {in_group(PUBLIC_ANNOTATION): wanted.address}}
    changed = (wanted.reason, wanted.address) != ((before.reason, before.address) if before else (REACHED, ""))
    news = event(found, "Normal" if reached else "Warning", wanted.reason, wanted.message, SERVICES)
    yield _to_service(found, body, REPORTER, (news,) if changed else ())


def _to_service(found: Service, body: Json, manager: str, news: tuple[Json, ...] = ()) -> Write:
    resource = SERVICES.within(found.metadata.namespace)
    return Write(resource, found.metadata.name, body, "status", found.metadata.uid, manager, news)


def _finalizer(resource: Resource, found: Object, cleaned_up: bool) -> Iterator[Write]:
    """Yield the API write that adds bgplb's finalizer to a live object, or removes it after a deletion's cleanup."""
    deleting, has = found.metadata.deletion_timestamp is not None, FINALIZER in found.metadata.finalizers
    if has == deleting and (cleaned_up or not deleting):
        body = {"metadata": {"finalizers": [] if deleting else [FINALIZER]}}
        yield Write(resource, found.metadata.name, body, uid=found.metadata.uid, manager=KEEPER)


def _output(
    resource: Resource, name: str, found: Object | None, spec: Json, status: Json, now: str, news: tuple[Json, ...] = ()
) -> Iterator[Write]:
    """Yield the API write that creates or updates a TunnelPeer or RouteAdvertisement.

    Their specs are immutable, so an object whose spec differs is deleted, to be recreated in a later pass.
    """
    if found is None:
        yield Write(resource, name, {"spec": spec})
    elif not _contains(found.spec, spec):
        yield Write(resource, name, None, uid=found.metadata.uid)
    else:
        yield from status_of(resource, found, status, now, news)


def status_of(
    resource: Resource, found: Object, status: Json, now: str, news: tuple[Json, ...] = ()
) -> Iterator[Write]:
    """Yield the API write that sets the status of the Kubernetes object `found`, unless it already has that status."""
    before = found.status.get("conditions", ())
    since = {(each.get("type"), each.get("status")): each.get("lastTransitionTime") for each in before}
    stamped = [c | {"lastTransitionTime": since.get((c["type"], c["status"])) or now} for c in status["conditions"]]
    status = status | {"conditions": stamped}
    if found.status != status and _normalised(found.status) != _normalised(status):
        yield Write(resource, found.metadata.name, {"status": status}, "status", news=news)


def _contains(found: Json, wanted: Json) -> bool:
    """Whether `found` has all the values in `wanted`. Other fields, such as server defaults, are ignored."""
    return all(_normalised(found.get(name)) == _normalised(value) for name, value in wanted.items())


def _normalised(value: Any) -> Any:
    """Normalise a value for comparison: sort lists, which are all sets here, and drop empty fields."""
    if isinstance(value, dict):
        normal = {name: _normalised(each) for name, each in value.items()}
        return {name: each for name, each in normal.items() if each not in (None, [], {}, "", 0, False)}
    if isinstance(value, list | tuple):
        return sorted(map(_normalised, value), key=repr)
    return value
