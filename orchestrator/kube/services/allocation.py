"""The Service controller: tracks addresses in use, annotates Services for MetalLB and reports why one has no address.

Tenants control Services, so writes to Services have a separate work queue and cannot delay updates to pools.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

from fsm.backoff import Backoff
from fsm.ports import Clock
from fsm.records import PoolSpec
from fsm.text import name_list
from orchestrator.kube.api.client import Api, ApiError
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.api.resources import EVENTS, SERVICES, Json, Object
from orchestrator.kube.api.workqueue import WorkItem, WorkQueue
from orchestrator.kube.metallb.address_ranges import Offer, free_count
from orchestrator.kube.metallb.classes import RECOMMENDED_CLASS, with_class_advice
from orchestrator.kube.services import service_annotations
from orchestrator.kube.services.address_keeper import AddressKeeper
from orchestrator.kube.services.handover import ClaimSync
from orchestrator.kube.services.in_use import AddressesInUse, ExternalIPs, Trespassers, read_external_ips
from orchestrator.kube.services.retention import ReleasedAddresses, is_surely_admitted
from orchestrator.kube.services.service import ANNOTATION_MANAGER, POOL_ANNOTATION, Served, Service, read_service
from orchestrator.kube.services.service import SERVED as SERVED_CONDITION
from orchestrator.kube.services.service import WAITING as WAITING_CONDITION
from orchestrator.kube.status import patches, service_patches
from orchestrator.kube.status.events import event
from orchestrator.kube.status.patches import Write
from orchestrator.process.clock import iso
from orchestrator.store.claims import ClaimBook

WAIT_S = 3.0
"""How long a Service may be pending before it gets a Waiting condition. MetalLB normally assigns an address sooner."""
LOAD_BALANCER_SELECTOR = "spec.type=LoadBalancer"
"""The field selector for the Services to watch."""
ANNOTATE, WAITING, SERVED = "Service", "waiting Service", "served Service"
"""The kinds of work item: update a Service's MetalLB annotations, its Waiting condition, or its Served condition."""
_HINT = "Service without a pool"
"""The kind of work item that tells a pending Service of the pools."""
_TRESPASS = "trespassing Service"
"""The kind of work item that lets a trespasser keep its address."""
_PARTNER = "sharing Service"
"""The kind of work item that ends a Service's wait for its partners."""
_PARTNER_WAIT_S = 60.0
"""How long a Service waits for a shared address. Services are edited one at a time, and MetalLB evicts the first."""


@dataclass(frozen=True, slots=True)
class PoolLookup:
    """The callbacks and settings through which the Service controller looks up EIPPools and MetalLB's availability."""

    accepted: Callable[[str], PoolSpec | None]
    is_declared: Callable[[str], bool]
    """Whether an EIPPool of this name may exist, even if pending or rejected, which its own status reports."""
    metallb: Callable[[], service_annotations.Reason]
    """Why MetalLB cannot allocate any address; empty strings if it can."""
    lb_class: str
    """The `loadBalancerClass` that MetalLB serves, or `auto`."""
    status: Callable[[str], Json | None] = lambda name: {}
    """An EIPPool's status; None until the pools are listed."""
    claims: ClaimBook = field(default_factory=ClaimBook)
    declared: Callable[[str], Object | None] = lambda name: None
    metallb_ranges: Callable[[str], Iterable[str]] = lambda name: ()
    """The addresses in an EIPPool's IPAddressPool."""
    has_caught_up: Callable[[str], bool] = lambda name: True
    all_accepted: Callable[[], Iterable[PoolSpec]] = tuple
    has_foreign_pools: Callable[[], bool] = bool
    """Whether MetalLB gives Services that name no pool the addresses of an IPAddressPool that is not bgplb's."""


class ServiceController:
    """Watches LoadBalancer Services and keeps their MetalLB annotations and Waiting conditions up to date."""

    def __init__(
        self,
        api: Api,
        clock: Clock,
        wall_ms: Callable[[], int],
        log: Callable[..., None],
        pools: PoolLookup,
        changed: Callable[[Iterable[str]], None],
    ) -> None:
        """`changed` receives a Service's old and new addresses when they, its policy or its ports change."""
        self._wall_ms, self._pools, self._changed = wall_ms, pools, changed
        self._clock = clock
        self._in_group = api.in_group
        self._rewrites = Rewrites()
        self._observed: dict[str, Served | None] = {}
        self._confirmed: dict[str, Served | None] = {}
        """The Served conditions that differ from a Service's current one: as last computed, and to be written."""
        self._classes: Counter[str] = Counter()
        """The number of Services with an address from MetalLB, by `loadBalancerClass`."""
        self._pool_class: str | None = None
        """The class of the last Service that MetalLB served from an EIPPool. A second MetalLB cannot set it."""
        read = partial(read_service, group=api.group)
        self.informer = Informer(api, SERVICES, read, clock, self._on_event, selector=LOAD_BALANCER_SELECTOR)
        self.external_ips = Informer(api, SERVICES, read_external_ips, clock, self._on_external_ips)
        self.queue = WorkQueue(api, self._plan, self._on_response, clock, wall_ms, log)
        self.used = AddressesInUse(self._service)
        self._trespassers = Trespassers(self.used)
        self.released = ReleasedAddresses()
        self._keeper = AddressKeeper(
            self.used,
            self.released,
            self._service,
            pools.accepted,
            self._is_served,
            book=pools.claims,
            pool_object=pools.declared,
            metallb_ranges=pools.metallb_ranges,
            wall_ms=wall_ms,
            requesters=lambda address: self._dependents.get(address, ()),
            pools=pools.all_accepted,
        )
        self.claim_sync = ClaimSync(
            self.informer,
            self._keeper.claims,
            self._keeper.handover,
            lambda: pools.status("") is not None,
            lambda pool: self._dependents.get(pool, ()),
            self._enqueue,
            pools.has_caught_up,
        )
        self._marker_sent: set[str] = set()
        """By UID. The pin marker alone is not written twice, as another controller may keep removing it."""
        self._hinted: set[str] = set()
        """The pending Services that were told of the pools."""
        self._loaded: set[str] = set()
        self._dependents: dict[str, dict[str, None]] = {}
        """Services indexed by the pool they name; pending Services also by each address they request."""
        self._pool_states: dict[str, tuple[object, ...]] = {}
        """Each pool's state when its Services were last queued."""

    def _on_external_ips(self, old: ExternalIPs | None, new: ExternalIPs | None) -> None:
        if addresses := self.used.update_listed(old, new):
            for address in addresses:
                self._enqueue_dependents(address)
            self._changed(addresses)

    def _on_event(self, old: Service | None, new: Service | None) -> None:
        key, trespassers = (new or old or Service()).key, self._trespassers
        before = trespassers.visible(old)
        trespassers.forget_unless(key, new.addresses if new is not None else frozenset())
        is_watched = self.informer.is_current  # a Service in a list may have had its address for long
        is_ours = new is not None and self._pools.accepted(new.allocated_from) is not None
        if is_watched and is_ours and before is not None and new is not None:
            trespassers.observe(before, new, self._keeper.previous(new), self._clock.now())
        if (remaining_s := trespassers.remaining_s(key, self._clock.now())) is not None:
            self.queue.add((_TRESPASS, key), remaining_s)
        self._on_service(before, trespassers.visible(new))

    def _end_trespass(self, key: str) -> None:
        if (remaining_s := self._trespassers.remaining_s(key, self._clock.now())) is None:
            return
        if remaining_s > 0:
            self.queue.add((_TRESPASS, key), remaining_s)
        else:
            before = self._service(key)
            self._trespassers.tolerate(key)
            self._on_service(before, self._service(key))

    def _update_requests(self, key: str, old: Service | None, new: Service | None) -> None:
        """A request may make MetalLB learn of an address that is in some `spec.externalIPs`."""
        before, after = (frozenset(each.asked) - each.addresses if each else frozenset[str]() for each in (old, new))
        self.used.update_requests(key, before, after)
        if listed := [address for address in before | after if self.used.listers(address)]:
            self._changed(listed)

    def _on_service(self, old: Service | None, new: Service | None) -> None:
        key = (new or old or Service()).key
        if new is not None and new.allocated and new.balancer not in self._classes:
            for dependency in self._dependents:  # those that wait can now be told MetalLB's class
                self._enqueue_dependents(dependency)
        if old is not None and old.allocated:
            self._classes -= Counter([old.balancer])
        if new is not None and new.allocated:
            self._classes[new.balancer] += 1
            if self._keeper.is_assigned(new):
                self._pool_class = new.balancer
        for dependency in _dependencies(old):
            self._dependents[dependency].pop(key, None)
            if not self._dependents[dependency]:
                del self._dependents[dependency]
        for dependency in _dependencies(new):
            self._dependents.setdefault(dependency, {})[key] = None
        had, has = (each.addresses if each is not None else frozenset[str]() for each in (old, new))
        if had != has:
            self.used.update(key, had, has)
            for address in had ^ has:
                self._enqueue_dependents(address)
        self._update_requests(key, old, new)
        if old is not None:
            self._on_update(old, new)
        elif new is not None:
            self._keeper.on_restored(new)
        awaited = self._keeper.claims.awaited(key)
        self.claim_sync.on_service(old, new)
        settled = new is not None and (self._keeper.settle(new) or awaited != self._keeper.claims.awaited(key))
        for address in has if settled else ():
            self._enqueue_dependents(address)
        if had != has or settled or (has and _requirements(old) != _requirements(new)):
            self._changed(had | has)
        if new is None or old is None or (old.served, old.outdated) != (new.served, new.outdated):
            self._confirmed.pop(key, None)
        if new is None or not asks_for_nothing(new):
            self._hinted.discard(key)
        elif key not in self._hinted:
            self.queue.add((_HINT, key), WAIT_S)
        if new is None:
            return
        if delays_s := [self._rewrites.delay_s(write, self._clock.now()) for write in self._address_writes(new)]:
            self.queue.add((ANNOTATE, key), min(delays_s))
        if _is_pending(new) or self._misplaced_reason(new):
            self.queue.add((WAITING, key), WAIT_S)
        elif new.waits is not None:
            self.queue.add((WAITING, key), 0.0)

    def _on_update(self, old: Service, new: Service | None) -> None:
        """Handle an edit or a deletion, once `used` is up to date."""
        if new is None or new.metadata.uid != old.metadata.uid or new.addresses != old.addresses:
            self._rewrites.forget(old.metadata.uid)
            self._marker_sent.discard(old.metadata.uid)
        if new is not None and (new.sharing, new.ports) != (old.sharing, old.ports):
            for address in new.addresses:
                self._enqueue_dependents(address)
        lost = old.addresses - new.addresses if new is not None else old.addresses
        if old.sharing and any(map(self.used.holder, lost)) and not self.released.of(old.pool, old.key):
            self._keeper.partner_deadlines_s[old.key] = self._clock.now() + _PARTNER_WAIT_S
            self.queue.add((_PARTNER, old.key), _PARTNER_WAIT_S)
        self._keeper.on_change(old, new)

    def _end_partner_wait(self, key: str) -> None:
        remaining_s = self._keeper.partner_deadlines_s[key] - self._clock.now()
        if remaining_s > 0:
            self.queue.add((_PARTNER, key), remaining_s)
        else:
            del self._keeper.partner_deadlines_s[key]
            self.queue.add((ANNOTATE, key), 0.0)

    def _on_response(self, write: patches.Write, response: bytes | ApiError) -> None:
        if isinstance(response, bytes):
            service = self.informer.get(write.name, write.resource.namespace)
            exists = service is not None and service.metadata.uid == write.uid
            if exists and write.manager == service_patches.ASSIGNMENT_MANAGER:
                self._keeper.status_writes[write.uid] += 1
            elif exists and write.manager == ANNOTATION_MANAGER:
                self._rewrites.record(write, self._clock.now())
                self._marker_sent.add(write.uid)
            self.informer.update(response)

    def enqueue_pool(self, pool: str) -> None:
        """Queue an EIPPool's Services for reconciling if its spec, address exhaustion or MetalLB's status changed."""
        spec = self._pools.accepted(pool)
        self.claim_sync.on_pool(pool, spec)
        has_free = [free_count(spec, self.used, version) > 0 for version in (4, 6)] if spec is not None else []
        state = spec, self._pools.metallb(), self._load(pool), self._keeper.is_unwritable(pool), *has_free
        if self._pool_states.get(pool) != state:
            self._pool_states[pool] = state
            self._enqueue_dependents(pool)

    def update_served(self, served: Callable[[Service], Served | None]) -> None:
        """Queue the Services whose Served condition differs from `served`, in the same way as at the previous call.

        Called periodically, this skips the transient states of a move.
        """
        desired = ((service, served(service)) for service in self.informer.objects.values())
        observed = {
            service.key: state
            for service, state in desired
            if state != service.served or SERVED_CONDITION in service.outdated
        }
        confirmed = {key: state for key, state in observed.items() if (key, state) in self._observed.items()}
        for key, _ in confirmed.items() - self._confirmed.items():
            self.queue.add((SERVED, key), 0.0)
        self._observed, self._confirmed = observed, confirmed

    def _enqueue_dependents(self, dependency: str) -> None:
        for key in self._dependents.get(dependency, ()):
            self._enqueue(key)

    def _enqueue(self, key: str) -> None:
        self.queue.add((ANNOTATE, key))
        self.queue.add((WAITING, key), WAIT_S)

    def _service(self, key: str) -> Service | None:
        namespace, _, name = key.partition("/")
        return self._trespassers.visible(self.informer.get(name, namespace))

    def _load(self, pool: str) -> bool:
        """Load an accepted pool's address records once Services and pools are listed; return whether that is done."""
        ready = pool not in self._loaded and self.claim_sync.is_ready() and self._pools.accepted(pool) is not None
        if ready and self._pools.has_caught_up(pool) and (status := self._pools.status(pool)) is not None:
            self._loaded.add(pool)
            self._keeper.load(pool, status)
        return pool in self._loaded

    def address_records(self, pool: str) -> tuple[list[Json], list[Json]]:
        """Return the pool's `status.released` and `status.assigned`, which stay as they are until they are loaded."""
        if self._load(pool):
            return self.released.to_status(pool), self._keeper.assigned(pool, self._dependents.get(pool, ()))
        status = self._pools.status(pool) or {}
        return status.get("released", []), status.get("assigned", [])

    def offer(self, pool: str) -> Offer | None:
        """Return the pool's claimed addresses, or None while they are unknown."""
        if (spec := self._pools.accepted(pool)) is None:
            return Offer()
        return self._keeper.handover.offer(spec) if self.claim_sync.may_offer(pool) else None

    def _address_writes(self, service: Service) -> Iterable[patches.Write]:
        if not self.claim_sync.may_plan(service):
            return ()
        if self._pools.accepted(service.pool) is not None and not self._load(service.pool):
            return ()
        writes = list(self._keeper.writes(service, iso(self._wall_ms()) or "", self._in_group))
        if not writes and service.metadata.uid not in self._marker_sent:
            writes += service_patches.for_marker(service)
        if self._pools.accepted(service.pool) is not None:
            writes = [service_patches.with_pool_event(service, write) for write in writes]
        return [service_patches.with_pin_marker(service, write, self._in_group) for write in writes]

    def _plan(self, subject: WorkItem) -> Iterable[patches.Write]:
        kind, key = subject
        if kind == _PARTNER:
            self._end_partner_wait(key)
            return ()
        if kind == _TRESPASS:
            self._end_trespass(key)
            return ()
        service = self._service(key)
        if service is None:
            return ()
        if kind == ANNOTATE:
            return self._address_writes(service)
        if kind == _HINT:
            return self._hint(service)
        if kind == SERVED:
            desired = self._confirmed.get(key, service.served)
            return service_patches.for_served(service, desired, iso(self._wall_ms()) or "", self._in_group)
        spec = self._pools.accepted(service.pool)
        reason = self._misplaced_reason(service)
        if _is_pending(service):
            if spec is None and self._pools.is_declared(service.pool):
                return ()
            metallb, lb_class = self._pools.metallb(), self._served_class(service)
            reason = service_annotations.pending_reason(service, spec, self.used, metallb, lb_class)
            reason = self._keeper.handover.port_reason(service) or reason
            if reason is None or reason[0] == "NotAssigned":
                reason = self._keeper.handover.pending_reason(service) or reason
            if reason is None and (before := self._keeper.previous(service)):
                # This write also makes MetalLB retry, which it does not when another Service moves off the address.
                hint = "if that lasts, see the Service's events and the pool's serviceAllocation"
                reason = "Restoring", f"MetalLB has not yet given back {' and '.join(before)}; {hint}"
        if reason is not None:
            reason = with_class_advice(reason, service.balancer, self._served_class(service))
        return service_patches.for_waiting(
            service, reason, iso(self._wall_ms()) or "", self._in_group(WAITING_CONDITION)
        )

    def _misplaced_reason(self, service: Service) -> service_annotations.Reason | None:
        """Return the (reason, message) of a Service whose address is not from the EIPPool that it names, or None."""
        if self._keeper.awaits_pool(service) and not self._pools.is_declared(service.pool):
            return service_annotations.missing_pool_reason(service)
        return service_annotations.foreign_reason(service, self._pools.accepted(service.pool))

    def _hint(self, service: Service) -> Iterable[patches.Write]:
        """Return an Event, once. Nothing is written to a Service that has not asked for bgplb."""
        if service.key in self._hinted or not asks_for_nothing(service) or self._pools.has_foreign_pools():
            return ()
        if not may_be_metallbs(service, self._served_class(service), self.informer.objects.values()):
            return ()
        if not (hint := pool_hint(service, self._pools.all_accepted(), self._in_group(POOL_ANNOTATION))):
            return ()
        self._hinted.add(service.key)
        return [patches.Write(EVENTS, service.key, event(service, "Normal", "NoPoolNamed", hint, SERVICES))]

    def _is_served(self, service: Service) -> bool:
        if service.allocated and self._keeper.is_assigned(service):
            return True
        return service.balancer == (self._pool_class if self._pools.lb_class == "auto" else self._pools.lb_class)

    def _served_class(self, service: Service) -> str | None:
        """MetalLB's `loadBalancerClass`, configured or inferred from Services with addresses; None if unknown."""
        if self._pools.lb_class != "auto":
            return self._pools.lb_class
        if service.balancer in self._classes:
            return service.balancer
        return max(self._classes, key=self._classes.__getitem__, default=None)


def _requirements(service: Service | None) -> tuple[object, ...]:
    if service is None:
        return ()
    outbound, ranges = (service.outbound, service.selector), (service.restricted, service.ranges_checksum)
    return (
        service.local,
        service.ports,
        service.more_ports,
        outbound,
        ranges,
        service.probe_interval,
        service.cilium_proxy,
    )


def _is_pending(service: Service) -> bool:
    return bool(service.pool) and not service.addresses


def _dependencies(service: Service | None) -> tuple[str, ...]:
    """Return what a Service depends on: the name of its EIPPool and the IPs that it requests and lacks."""
    if service is None or not service.pool:
        return ()
    return (service.pool, *(set(service.asked) - service.addresses))


def asks_for_nothing(service: Service) -> bool:
    """Whether the Service is pending, and names neither a pool nor an address."""
    return not (service.has_ingress or service.pool or service.requested_pool or service.asked)


def may_be_metallbs(service: Service, served_class: str | None, services: Iterable[Service]) -> bool:
    """Whether the Service is left to MetalLB. `served_class` is MetalLB's, or None until a Service has shown it."""
    if served_class is not None:
        return service.balancer == served_class
    is_taken = any(each.has_ingress and each.balancer == service.balancer for each in services)
    return service.balancer in ("", RECOMMENDED_CLASS) and not is_taken


def pool_hint(service: Service, pools: Iterable[PoolSpec], annotation: str) -> str:
    """Return the advice, or "" if the annotation would not help. It names only pools that the Service may use.

    MetalLB only says "no available IPs" then, however many are free.
    """
    usable = [pool for pool in pools if not pool.deleted and not pool.locator and is_surely_admitted(service, pool)]
    if not usable or any(pool.auto_assign for pool in usable):
        return ""
    names = name_list(pool.name for pool in usable)
    return f"to get an address from bgplb, name an EIPPool in the annotation {annotation}; available: {names}"


REWRITE_PAUSE_S = Backoff(0.1, 60.0)


@dataclass(frozen=True, slots=True)
class _Sent:
    write: Write
    at_s: float
    pause_s: float


class Rewrites:
    """Slows down a write that another controller keeps undoing, as operators do that remove unknown annotations.

    The last write to each object. The pause before the same write is sent again doubles with each repetition.
    """

    def __init__(self) -> None:
        self._by_uid: dict[str, _Sent] = {}

    def record(self, write: Write, now_s: float) -> None:
        last = self._by_uid.get(write.uid)
        pause_s = (
            REWRITE_PAUSE_S.after(last.pause_s) if last is not None and last.write == write else REWRITE_PAUSE_S.first
        )
        self._by_uid[write.uid] = _Sent(write, now_s, pause_s)

    def delay_s(self, write: Write, now_s: float) -> float:
        last = self._by_uid.get(write.uid)
        return max(last.at_s + last.pause_s - now_s, 0.0) if last is not None and last.write == write else 0.0

    def forget(self, uid: str) -> None:
        self._by_uid.pop(uid, None)
