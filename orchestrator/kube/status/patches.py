"""Pure functions that compare Kubernetes objects with their desired state and yield the API writes needed."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from fsm.keys import MachineId
from fsm.records import EdgeGatewaySpec, PoolSpec
from fsm.text import name_list
from orchestrator.kube.api.client import MANAGER
from orchestrator.kube.api.resources import GROUPS, PEERS, POOLS, ROUTES, Json, Object, Resource
from orchestrator.kube.inputs.end_requests import LABEL
from orchestrator.kube.inputs.source import FINALIZER
from orchestrator.kube.metallb.address_ranges import Offer, free_count, free_text, listed_last
from orchestrator.kube.metallb.ownership import MANAGED_LABELS, is_managed
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.outbound import worker_status
from orchestrator.kube.status import connections
from orchestrator.kube.status.conditions import condition, stamped
from orchestrator.kube.status.events import move_events, pool_events
from orchestrator.kube.status.pools import (
    MAX_FREE,
    RESERVED_SUFFIX,
    GatewayViews,
    address_pools,
    degrade,
    group_status,
    mark_clashes,
    mark_unconfirmed,
    pool_status,
    route_advertisement,
    tunnel_peer,
)
from orchestrator.kube.status.service_status import public_address
from orchestrator.store.cache import StoreCache

WRITE_FAILED = "WriteFailed"
FOREIGN_POOL = "ForeignPool"
FINALIZER_MANAGER = "bgplb-finalizer"
"""The finalizer's own field manager, so that applying a spec or status does not remove the finalizer."""


class Lister(Protocol):
    """A read-only cache of the Kubernetes objects of one kind, looked up by name."""

    def get(self, name: str, /) -> Object | None:
        """Return None if it is not cached."""


@dataclass(frozen=True, slots=True)
class Write:
    """One API write: a server-side apply of `body`, or a deletion if `body` is None.

    For `EVENTS`, `body` is a new Event. `uid` prevents a late write from recreating a deleted object. `events` are
    emitted after the write succeeds.
    """

    resource: Resource
    name: str
    body: Json | None
    subresource: str = ""
    uid: str = ""
    manager: str = MANAGER
    events: tuple[Json, ...] = field(default=(), compare=False)
    resource_version: str = field(default="", compare=False)
    """If set, the write is dropped when the object has changed since. Its watch event then causes a new one."""


@dataclass(frozen=True, slots=True)
class ClusterObjects:
    """The current Kubernetes objects, from the informer caches."""

    metallb: Resource
    """IPAddressPools, in the namespace where MetalLB reads them."""
    metallb_unavailable: tuple[str, str]
    """The (reason, message) why MetalLB is unavailable; empty strings if it is available."""
    pools: Lister
    groups: Lister
    peers: Lister
    routes: Lister
    address_pools: Lister


@dataclass(frozen=True, slots=True)
class StatusContext:
    """Context for computing a Kubernetes object's status: time, validation errors, used addresses, gateway health."""

    now: str
    problems: Mapping[tuple[str, str], tuple[str, ...]] = field(default_factory=dict)
    used: AddressesInUse | None = None
    gateways: GatewayViews = field(default_factory=dict)
    released: Sequence[Json] = ()
    """The pool's deleted Services and their last addresses."""
    announced: Sequence[str] = ()
    """MetalLB advertisements that also select the pool."""
    foreign: Sequence[str] = ()
    """The IPAddressPools of others that have some of the pool's addresses. MetalLB accepts no overlap."""
    metallb_error: str = ""
    """Why the pool's IPAddressPool cannot be written, for example because MetalLB's webhook is down."""
    processed_generation: int | None = None
    """The object's generation that the leader has accepted or refused; None stands for the current one."""
    unconfirmed: Collection[str] = ()
    """The gateways that are not observed to work."""
    assigned: Sequence[Json] = ()
    """The pool's Services whose addresses bgplb keeps."""
    offer: Offer | None = field(default_factory=Offer)
    """The pool's claimed addresses; None while they are unknown."""
    left_open: str = ""
    """Why some of them are not closed to clients."""
    end_label: str = LABEL
    """The label that ends remaining connections, in this cluster's API group."""

    def observed_generation(self, obj: Object) -> int:
        """Return the generation that a status describes. `kubectl wait` trusts conditions with the current one."""
        current = obj.metadata.generation
        if self.processed_generation in (None, current):
            return current
        return int(obj.status.get("observedGeneration", current))


def for_pool(name: str, cache: StoreCache, objects: ClusterObjects, context: StatusContext) -> Iterator[Write]:
    """Yield an EIPPool's API writes in the required order: finalizer, IPAddressPools, RouteAdvertisement, status."""
    obj, pool = objects.pools.get(name), objects.address_pools.get(name)
    record, spec = cache.pools.get(name), cache.pool_specs().get(name)
    cleaned_up = record is None and spec is None and not cache.shards_of([MachineId("pool", name)])
    managed = [each for each in _pool_names(name) if (at := objects.address_pools.get(each)) and is_managed(at)]
    if obj is not None:
        yield from _finalizer(POOLS, obj, cleaned_up and not managed)
    if not objects.metallb_unavailable[0]:
        if spec is not None and not spec.deleted:
            yield from _metallb_pools(spec, objects, context)
        elif _is_finalised(obj, cleaned_up) if obj is not None else managed and _was_deleted(name, cache):
            yield from (_metallb_pool(each, None, objects) for each in managed)
    yield from _route(name, cache, objects, context)
    problems = context.problems.get((POOLS.kind, name), ())
    if obj is not None and (record is not None or problems or obj.status) and not _is_finalised(obj, cleaned_up):
        metallb = _allocatable(name, objects, pool, context)
        if spec is not None and spec.locator:
            metallb = condition("Allocatable", False, "EgressPool", "a NetworkGateway uses it for SNAT")
        offer, generation = context.offer or Offer(), context.observed_generation(obj)
        if offer.withheld and metallb["reason"] == "Pending":
            metallb = condition("Allocatable", False, "AddressClaimed", offer.message)
        status = pool_status(cache, name, generation, problems, context.used, metallb)
        if offer.message and spec is not None and context.used is not None:
            spec = replace(spec, excluded=(*spec.excluded, *sorted(offer.withheld)))
            status["addressesFree"] = min(sum(free_count(spec, context.used, each) for each in (4, 6)), MAX_FREE)
            status["conditions"].append(condition("Claimed", True, "ObjectsVanished", offer.message))
        for shard in cache.shard_records(name):
            mark_unconfirmed(status, shard, context.unconfirmed)
        if spec and context.used is not None and (free := free_text(spec, context.used)):
            status["freeByFamily"] = free
        status["released"] = list(context.released)
        if context.assigned:
            status["assigned"] = list(context.assigned)
        group = cache.groups().get(spec.gateway_ref) if spec is not None else None
        if address := public_address(spec, group):
            status["publicAddress"] = address
        if spec is not None and (outbound := worker_status(spec, group.gateways if group is not None else ())):
            status["outbound"] = outbound
        if spec is not None and group is not None and record is not None:
            _add_connections(status, cache, spec, group, f"kubectl label eippool {name} {context.end_label}=true")
        if spec is not None and context.used is not None and not problems:
            mark_clashes(status, spec, context.used)
        if context.left_open and not problems:
            degrade(status, "ClaimedAddressesOpen", context.left_open)
        if context.announced and not problems:
            degrade(status, "AlsoAnnouncedByMetalLB", f"{name_list(context.announced)} must exclude this pool")
        events = *pool_events(obj, status), *connections.finishing_events(obj, status)
        yield from status_write(POOLS, obj, status, context.now, events)


def _add_connections(status: Json, cache: StoreCache, spec: PoolSpec, group: EdgeGatewaySpec, end_command: str) -> None:
    former = connections.former_owners(cache, cache.shard_records(spec.name), group)
    status["conditions"].append(connections.finishing_condition(former, end_command))
    status["conditions"].append(connections.power_cut_condition(cache, spec, group, cache.pools[spec.name]))
    if former:
        status[connections.FORMER_OWNERS] = former
    if spec.session_addresses:
        status["sessionAddresses"] = list(spec.session_addresses)


def _was_deleted(name: str, cache: StoreCache) -> bool:
    """Whether etcd shows that a pool without an object was deleted, as opposed to not being restored yet."""
    return name in cache.pool_specs() or any(each.name == name for each in cache.deleted_pools().values())


def _pool_names(name: str) -> tuple[str, str]:
    return name, name + RESERVED_SUFFIX


def _metallb_pools(spec: PoolSpec, cluster: ClusterObjects, context: StatusContext) -> Iterator[Write]:
    """Yield the API writes that create, update or delete an EIPPool's main and reserved MetalLB IPAddressPools.

    An address is removed from one before it is added to the other, because MetalLB rejects overlapping pools.
    """
    used, offer = context.used, context.offer
    main, reserved = _pool_names(spec.name)
    needs_usage = spec.excluded or spec.reservations or spec.leaving or context.released
    if offer is None or (used is None and (needs_usage or cluster.address_pools.get(main) is not None)):
        return  # the Services have not been listed yet
    if context.foreign:
        return
    specs = address_pools(spec, used or AddressesInUse())
    # Narrower ranges could make an advertisement's aggregation length invalid, and with it all of MetalLB's pools.
    if main in specs and used is not None and spec.keep_addresses and not context.announced:
        released = (each for entry in context.released for each in entry["addresses"])
        specs[main]["addresses"] = listed_last(specs[main]["addresses"], released, used)
    if main in specs and offer.message:
        specs[main]["addresses"] = offer.apply(specs[main]["addresses"])
        if not specs[main]["addresses"]:
            del specs[main]
    held = (cluster.address_pools.get(reserved) or Object()).spec.get("addresses", ())
    freed = set(held) - set(specs.get(reserved, {}).get("addresses", ()))
    for name in (reserved, main) if freed else (main, reserved):
        pool, desired = cluster.address_pools.get(name), specs.get(name)
        if pool is not None and not is_managed(pool):
            continue
        if pool is not None and desired is not None:
            desired = _with_same_preference(desired, pool)
        outdated = desired is not None and (pool is None or not _is_current(pool, desired))
        if outdated or (desired is None and pool is not None):
            write = _metallb_pool(name, desired, cluster)
            # MetalLB's updates of the status must not delay the withholding of claimed addresses.
            yield replace(write, resource_version="") if offer.message and desired is not None else write


def _with_same_preference(desired: Json, pool: Object) -> Json:
    """Add no empty `serviceAllocation` to a pool that was taken over: MetalLB would then prefer it to LAN pools."""
    if "serviceAllocation" in pool.spec or _normalised(desired["serviceAllocation"]):
        return desired
    return {name: value for name, value in desired.items() if name != "serviceAllocation"}


def _is_current(pool: Object, desired: Json) -> bool:
    """The order of the addresses counts, because MetalLB allocates in that order."""
    return _contains(pool.spec, desired) and pool.spec.get("addresses") == desired["addresses"]


def _metallb_pool(name: str, desired: Json | None, cluster: ClusterObjects) -> Write:
    """The write names the version that it replaces, because the IPAddressPool may have just been handed back."""
    known = (cluster.address_pools.get(name) or Object()).metadata
    body = {"metadata": {"labels": MANAGED_LABELS}, "spec": desired} if desired is not None else None
    return Write(cluster.metallb, name, body, uid=known.uid, resource_version=known.resource_version)


def _is_finalised(obj: Object, cleaned_up: bool) -> bool:
    """Whether the object is being deleted and is already gone from etcd, so that it needs no further status."""
    return cleaned_up and obj.metadata.deletion_timestamp is not None


def overlap_text(foreign: Sequence[str]) -> str:
    """Explain that these IPAddressPools of others have some of an EIPPool's addresses."""
    fix = f"to keep its Services' addresses, run 'bgplb cluster take-over {' '.join(foreign)}'"
    return f"MetalLB assigns these addresses from IPAddressPool {name_list(foreign)}, which is not bgplb's; {fix}"


def _allocatable(name: str, cluster: ClusterObjects, pool: Object | None, context: StatusContext) -> Json:
    if cluster.metallb_unavailable[0]:
        return condition("Allocatable", False, *cluster.metallb_unavailable)
    if context.foreign:
        return condition("Allocatable", False, FOREIGN_POOL, overlap_text(context.foreign))
    if pool is not None and not is_managed(pool):
        text = f"IPAddressPool {cluster.metallb.namespace}/{name} is not managed by bgplb; rename it or this pool"
        return condition("Allocatable", False, FOREIGN_POOL, text)
    if context.metallb_error:
        return condition("Allocatable", False, WRITE_FAILED, context.metallb_error)
    if pool is None:
        return condition("Allocatable", False, "Pending", "the IPAddressPool has not been created yet")
    return condition("Allocatable", True, "PoolWritten", f"{cluster.metallb.namespace}/{name}")


def _route(name: str, cache: StoreCache, cluster: ClusterObjects, context: StatusContext) -> Iterator[Write]:
    obj, record, spec = cluster.routes.get(name), cache.pools.get(name), cache.pool_specs().get(name)
    if record is None or spec is None:
        if obj is not None and record is None:
            yield Write(ROUTES, name, None, uid=obj.metadata.uid)
        return
    desired, status = route_advertisement(cache, record, spec)
    shards = cache.shard_records(name)
    for shard in shards:
        mark_unconfirmed(status, shard, context.unconfirmed)
    events = tuple(move_events(cluster.pools.get(name), obj, status, shards))
    yield from _derived_object(ROUTES, name, obj, desired, status, context.now, events)


def for_group(name: str, cache: StoreCache, objects: ClusterObjects, context: StatusContext) -> Iterator[Write]:
    obj = objects.groups.get(name)
    if obj is None:
        return
    cleaned_up = name not in cache.groups()
    yield from _finalizer(GROUPS, obj, cleaned_up)
    if _is_finalised(obj, cleaned_up):
        return
    problems = context.problems.get((GROUPS.kind, name), ())
    status = group_status(cache, name, context.observed_generation(obj), problems, context.gateways)
    yield from status_write(GROUPS, obj, status, context.now)


def for_peer(name: str, cache: StoreCache, objects: ClusterObjects, context: StatusContext) -> Iterator[Write]:
    obj, view = objects.peers.get(name), context.gateways.get(name)
    group = next((group for group in cache.groups().values() if name in group.gateways), None)
    if group is None:
        if obj is not None:
            yield Write(PEERS, name, None, uid=obj.metadata.uid)
    elif view is not None:
        spec, status = tunnel_peer(cache, group, view, obj.status.get("edges", ()) if obj is not None else ())
        yield from _derived_object(PEERS, name, obj, spec, status, context.now)


def _finalizer(resource: Resource, obj: Object, cleaned_up: bool) -> Iterator[Write]:
    """Yield the API write that adds bgplb's finalizer to a live object, or removes it after a deletion's cleanup."""
    deleting, has_finalizer = obj.metadata.deletion_timestamp is not None, FINALIZER in obj.metadata.finalizers
    if has_finalizer == deleting and (cleaned_up or not deleting):
        body = {"metadata": {"finalizers": [] if deleting else [FINALIZER]}}
        yield Write(resource, obj.metadata.name, body, uid=obj.metadata.uid, manager=FINALIZER_MANAGER)


def _derived_object(
    resource: Resource, name: str, obj: Object | None, spec: Json, status: Json, now: str, events: tuple[Json, ...] = ()
) -> Iterator[Write]:
    """Yield the API write that creates or updates a TunnelPeer or RouteAdvertisement.

    Their specs are immutable, so an object whose spec differs is deleted, to be recreated in a later pass.
    """
    if obj is None:
        yield Write(resource, name, {"spec": spec})
    elif not _contains(obj.spec, spec):
        yield Write(resource, name, None, uid=obj.metadata.uid)
    else:
        yield from status_write(resource, obj, status, now, events)


def status_write(
    resource: Resource, obj: Object, status: Json, now: str, events: tuple[Json, ...] = ()
) -> Iterator[Write]:
    """Yield the API write that sets the status of the Kubernetes object `obj`, unless it already has that status.

    All conditions get the status's `observedGeneration`, or the object's generation if its kind has no such field.
    """
    generation = status.get("observedGeneration", obj.metadata.generation)
    before = obj.status.get("conditions", ())
    since = {(each.get("type"), each.get("status")): each.get("lastTransitionTime") for each in before}
    conditions = [stamped(c, generation, since.get((c["type"], c["status"])) or now) for c in status["conditions"]]
    status = status | {"conditions": conditions}
    if obj.status != status and _normalised(obj.status) != _normalised(status):
        yield Write(resource, obj.metadata.name, {"status": status}, "status", obj.metadata.uid, events=events)


def _contains(actual: Json, desired: Json) -> bool:
    """Whether `actual` has all the values in `desired`. Other fields, such as server defaults, are ignored."""
    return all(_normalised(actual.get(name)) == _normalised(value) for name, value in desired.items())


def _normalised(value: Any) -> Any:
    """Normalise a value for comparison: sort lists, which are all sets here, and drop empty fields."""
    if isinstance(value, dict):
        normal = {name: _normalised(each) for name, each in value.items()}
        return {name: each for name, each in normal.items() if each not in (None, [], {}, "", 0, False)}
    if isinstance(value, list | tuple):
        return sorted(map(_normalised, value), key=repr)
    return value
