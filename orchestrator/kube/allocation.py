"""The Service controller: tracks addresses in use, annotates Services for MetalLB and reports why one has no address.

Tenants control Services, so writes to Services have a separate work queue and cannot delay updates to pools.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

from fsm.ports import Clock
from fsm.records import PoolSpec
from orchestrator.daemon.clock import iso
from orchestrator.kube import patches, service_annotations
from orchestrator.kube.address_ranges import left
from orchestrator.kube.client import Api, ApiError
from orchestrator.kube.in_use import AddressesInUse
from orchestrator.kube.informer import Followed
from orchestrator.kube.released_addresses import Memory
from orchestrator.kube.resources import SERVICES
from orchestrator.kube.service import WAITING as WAITING_CONDITION
from orchestrator.kube.service import Served, Service, read_service
from orchestrator.kube.workqueue import Mirror, Subject

WAIT_S = 3.0
"""How long a Service may be pending before it gets a Waiting condition. MetalLB normally assigns an address sooner."""
BALANCERS = "spec.type=LoadBalancer"
"""The field selector for the Services to watch."""
TOLD, WAITING, SERVED = "Service", "waiting Service", "served Service"
"""The kinds of work item: update a Service's MetalLB annotations, its Waiting condition, or its Served condition."""


@dataclass(frozen=True, slots=True)
class Pools:
    """The callbacks and settings through which the Service controller looks up EIPPools and MetalLB's availability."""

    accepted: Callable[[str], PoolSpec | None]
    stated: Callable[[str], bool]
    """Whether an EIPPool of this name may exist, even if pending or rejected, which its own status reports."""
    metallb: Callable[[], service_annotations.Reason]
    """Why MetalLB cannot allocate any address; empty strings if it can."""
    balancer: str
    """The `loadBalancerClass` that MetalLB serves, or `auto`."""


class Allocation:
    """Watches LoadBalancer Services and keeps their MetalLB annotations and Waiting conditions up to date."""

    def __init__(
        self,
        api: Api,
        clock: Clock,
        wall_ms: Callable[[], int],
        log: Callable[..., None],
        pools: Pools,
        changed: Callable[[Iterable[str]], None],
    ) -> None:
        """Set up the Service informer and work queue.

        `changed` receives the IPs that Services gain or release. It is also called if their policy or ports change.
        """
        self._wall_ms, self._pools, self._changed = wall_ms, pools, changed
        self._in_group = api.in_group
        self._observed: dict[str, Served | None] = {}
        self._confirmed: dict[str, Served | None] = {}
        """The Served conditions that differ from a Service's current one: as last computed, and to be written."""
        self._classes: Counter[str] = Counter()
        """The number of Services with an address from MetalLB, by `loadBalancerClass`."""
        read = partial(read_service, group=api.group)
        self.followed = Followed(api, SERVICES, read, clock, self._on_service, selector=BALANCERS)
        self.mirror = Mirror(api, self._plan, self._on_response, clock, wall_ms, log)
        self.used = AddressesInUse()
        self.memory = Memory()
        self._dependents: dict[str, dict[str, None]] = {}
        """Services indexed by the pool they name; pending Services also by each address they request."""
        self._pool_states: dict[str, tuple[object, ...]] = {}
        """Each pool's state when its Services were last queued."""

    def _on_service(self, before: Service | None, now: Service | None) -> None:
        key = (now or before or Service()).key
        if before is not None and before.allocated:
            self._classes -= Counter([before.balancer])
        if now is not None and now.allocated:
            self._classes[now.balancer] += 1
        for dependency in _dependencies(before):
            self._dependents[dependency].pop(key, None)
            if not self._dependents[dependency]:
                del self._dependents[dependency]
        for dependency in _dependencies(now):
            self._dependents.setdefault(dependency, {})[key] = None
        had, has = (each.addresses if each is not None else frozenset[str]() for each in (before, now))
        if had != has:
            self.used.change(key, had, has)
            for address in had ^ has:
                self._enqueue_dependents(address)
        if before is not None and now is None and (pool := self._pools.accepted(before.pool)) and pool.keep_addresses:
            self.memory.keep(pool.name, key, had)
        elif now is not None and has:
            self.memory.forget(now.pool, key)
        if had != has or (has and _requirements(before) != _requirements(now)):
            self._changed(had ^ has)
        if now is None or before is None or before.served != now.served:
            self._confirmed.pop(key, None)
        if now is None:
            return
        if any(patches.for_service(now, self._annotations(key, now))):
            self.mirror.look((TOLD, key), 0.0)
        if _is_pending(now):
            self.mirror.look((WAITING, key), WAIT_S)
        elif now.waits is not None:
            self.mirror.look((WAITING, key), 0.0)

    def _on_response(self, _write: patches.Write, answer: bytes | ApiError) -> None:
        if isinstance(answer, bytes):
            self.followed.learn(answer)

    def look_at(self, pool: str) -> None:
        """Queue an EIPPool's Services for reconciling if its spec, address exhaustion or MetalLB's status changed."""
        spec = self._pools.accepted(pool)
        has_free = [left(spec, self.used, version) > 0 for version in (4, 6)] if spec is not None else []
        now = spec, self._pools.metallb(), *has_free
        if self._pool_states.get(pool) != now:
            self._pool_states[pool] = now
            self._enqueue_dependents(pool)

    def report(self, served: Callable[[Service], Served | None]) -> None:
        """Queue the Services whose Served condition differs from `served`, in the same way as at the previous call.

        Called periodically, this skips the transient states of a move.
        """
        wanted = ((service, served(service)) for service in self.followed.objects.values())
        observed = {service.key: state for service, state in wanted if state != service.served}
        confirmed = {key: state for key, state in observed.items() if (key, state) in self._observed.items()}
        for key, _ in confirmed.items() - self._confirmed.items():
            self.mirror.look((SERVED, key), 0.0)
        self._observed, self._confirmed = observed, confirmed

    def _enqueue_dependents(self, dependency: str) -> None:
        for key in self._dependents.get(dependency, ()):
            self.mirror.look((TOLD, key))
            self.mirror.look((WAITING, key), WAIT_S)

    def _annotations(self, key: str, service: Service) -> Mapping[str, str]:
        return service_annotations.annotations(
            service, self._pools.accepted(service.pool), self.used, self.memory.of(service.pool, key)
        )

    def _plan(self, subject: Subject) -> Iterable[patches.Write]:
        """Return the API writes that update the queued Service's MetalLB annotations or one of its conditions."""
        kind, key = subject
        namespace, _, name = key.partition("/")
        service = self.followed.get(name, namespace)
        if service is None:
            return ()
        if kind == TOLD:
            return patches.for_service(service, self._annotations(key, service))
        if kind == SERVED:
            wanted = self._confirmed.get(key, service.served)
            return patches.for_served(service, wanted, iso(self._wall_ms()) or "", self._in_group)
        why: service_annotations.Reason | None = None
        if _is_pending(service):
            spec = self._pools.accepted(service.pool)
            if spec is None and self._pools.stated(service.pool):
                return ()
            why = service_annotations.why_none(
                service, spec, self.used, self._pools.metallb(), self._served_class(service)
            )
        return patches.for_waiting(service, why, iso(self._wall_ms()) or "", self._in_group(WAITING_CONDITION))

    def _served_class(self, service: Service) -> str | None:
        """MetalLB's `loadBalancerClass`, configured or inferred from Services with addresses; None if unknown."""
        if self._pools.balancer != "auto":
            return self._pools.balancer
        if service.balancer in self._classes:
            return service.balancer
        return max(self._classes, key=self._classes.__getitem__, default=None)


def _requirements(service: Service | None) -> tuple[object, ...]:
    return (service.local, service.ports, service.more_ports) if service is not None else ()


def _is_pending(service: Service) -> bool:
    return bool(service.pool) and not service.addresses


def _dependencies(service: Service | None) -> tuple[str, ...]:
    """Return what a Service depends on: the name of its EIPPool and, while it is pending, the IPs it requests."""
    if service is None or not service.pool:
        return ()
    return (service.pool, *(service.asked if _is_pending(service) else ()))
