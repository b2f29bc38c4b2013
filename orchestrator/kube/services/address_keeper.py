"""Tracks the Services that lost an address, and plans the writes that restore it or report the change."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import InitVar, dataclass, field
from functools import partial

from fsm.records import PoolSpec
from orchestrator.kube.api.resources import Json, Object
from orchestrator.kube.metallb.address_ranges import offered
from orchestrator.kube.services import retention, service_annotations
from orchestrator.kube.services.claims import ServiceClaims
from orchestrator.kube.services.handover import Handover
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.retention import MAX_RELEASED, ReleasedAddresses, read_entries
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, ANNOTATION_MANAGER, METALLB_ANNOTATION, Service
from orchestrator.kube.status import patches, service_patches
from orchestrator.kube.status.pools import RESERVED_SUFFIX
from orchestrator.process.clock import wall_ms
from orchestrator.store.claims import ClaimBook

MAX_STATUS_WRITES = 5
"""How often a Service's address is written to its status before MetalLB's refusal counts as final."""


@dataclass(eq=False)
class AddressKeeper:
    """Applies the table in `_retention`. A Service stays in `released` until it has reached one of the final rows."""

    used: AddressesInUse
    released: ReleasedAddresses
    service: Callable[[str], Service | None]
    pool: Callable[[str], PoolSpec | None]
    is_served: Callable[[Service], bool]
    """Whether MetalLB is known to serve the Service's class, and so to check what its status says."""
    status_writes: Counter[str] = field(default_factory=Counter)
    """By the Service's UID."""
    vacated: set[str] = field(default_factory=set)
    """The UIDs of the pending Services that gave up an address of their pool only because they request another."""
    partner_deadlines_s: dict[str, float] = field(default_factory=dict)
    """Until when each Service that lost a shared address waits for its partners to get the same edit."""
    book: InitVar[ClaimBook | None] = None
    pool_object: Callable[[str], Object | None] = lambda name: None
    metallb_ranges: Callable[[str], Iterable[str]] = lambda name: ()
    wall_ms: Callable[[], int] = wall_ms
    requesters: Callable[[str], Iterable[str]] = lambda address: ()
    """The Services that request an address and lack it."""
    pools: Callable[[], Iterable[PoolSpec]] = tuple

    def __post_init__(self, book: ClaimBook | None) -> None:
        lookups = self.service, self.pool, self.pool_object
        self.claims = ServiceClaims(book or ClaimBook(), self.used, self.released, *lookups, self.wall_ms, self.pools)
        self.handover = Handover(self.claims, self._is_annotated, self.metallb_ranges)

    def load(self, pool: str, status: Json) -> None:
        """Load the last leader's records. `assigned` reveals the Services that were deleted while there was none."""
        self.released.load_status(pool, status.get("released", ()))
        for key, addresses in read_entries(status.get("assigned", ())).items():
            service = self.service(key)
            if service is None or service.pool != pool or set(addresses) - service.addresses:
                self._remember(pool, key, addresses)
        for entry in self.released.to_status(pool):
            if (service := self.service(entry["service"])) is not None:
                self.settle(service)

    def assigned(self, pool: str, keys: Iterable[str]) -> list[Json]:
        """Return the pool's `status.assigned` for the Services that name it."""
        if (spec := self.pool(pool)) is None or not spec.keep_addresses:
            return []
        keys = (key for key in keys if key not in self.claims.intruders and self.claims.awaited(key) is None)
        services = (each for key in sorted(keys) if (each := self.service(key)) is not None and each.addresses)
        kept = [each for each in services if not retention.is_chosen_by_user(each)]
        return [{"service": each.key, "addresses": sorted(each.addresses)[:2]} for each in kept[:MAX_RELEASED]]

    def on_change(self, old: Service, new: Service | None) -> None:
        """Remember a Service's addresses when it is deleted, or when an edit makes MetalLB take one away."""
        uid = old.metadata.uid
        if new is None or new.metadata.uid != uid:
            del self.status_writes[uid]
            self.vacated.discard(uid)
        elif new.pool != old.pool:
            self.vacated.discard(uid)
            if self.is_assigned(new):  # its clients use this address, whatever an earlier Service of its name had
                self.released.forget(new.pool, new.key)
        elif new.addresses or not new.asked:
            self.vacated.discard(uid)
        elif self.is_assigned(old) and old.addresses.isdisjoint(new.asked):
            self.vacated.add(uid)
        if new is None or new.pool != old.pool or old.addresses - new.addresses:
            self._remember(old.pool, old.key, old.addresses)

    def on_restored(self, service: Service) -> None:
        """Remember the pin of an exported Service, so that it is told if that address is gone."""
        if service.restored and not service.addresses:
            self._remember(service.pool, service.key, set(service.asked))

    def previous(self, service: Service) -> tuple[str, ...]:
        """Return the addresses that the Service had. Its claim outranks a pool's status, which may be a snapshot's."""
        return self.claims.previous(service) or self.released.of(service.pool, service.key)

    def _remember(self, pool: str, key: str, addresses: Iterable[str]) -> None:
        spec = self.pool(pool)
        # A Service that is still on record held these addresses only in passing.
        if spec is not None and spec.keep_addresses and not self.released.of(pool, key):
            self.released.remember(pool, key, (each for each in addresses if retention.is_in_pool(spec, each)))

    def settle(self, service: Service) -> bool:
        """Forget the Service's previous addresses if it has them back or was told why not; return whether it did."""
        if not self.released.of(service.pool, service.key) or not self.is_assigned(service):
            return False
        if service.key in self.claims.intruders:
            return False
        if self._missing(service) and retention.current_change(service) is None:
            return False
        self.released.forget(service.pool, service.key)
        return True

    def is_assigned(self, service: Service) -> bool:
        """Whether the Service has an address of the pool that it names."""
        pool = self.pool(service.pool)
        return pool is not None and any(retention.is_in_pool(pool, each) for each in service.addresses)

    def awaits_pool(self, service: Service) -> bool:
        """Whether the Service names an EIPPool, but must keep its address from a foreign IPAddressPool for now.

        That holds while the EIPPool does not exist, or has that same address.
        """
        source = service.allocated_from.removesuffix(RESERVED_SUFFIX)
        if not (service.pool and service.addresses) or source in ("", service.pool) or self.pool(source) is not None:
            return False
        return self.pool(service.pool) is None or self.is_assigned(service)

    def _missing(self, service: Service) -> list[str]:
        before, pool = self.previous(service), self.pool(service.pool)
        return retention.missing(service, pool, before) if before and pool is not None else []

    def _to_restore(self, service: Service) -> list[str]:
        is_final = retention.is_pinned(service) and service.key not in self.claims.rolled_back
        if is_final or self.status_writes[service.metadata.uid] >= MAX_STATUS_WRITES:
            return []
        return self._missing(service)

    def _may_make_room(self, service: Service, holder: str, address: str) -> bool:
        """Whether `service` should wait for `holder` to share `address` again or to return to its own address."""
        rival = self.service(holder)
        if rival is None:
            return False
        if holder in self.claims.intruders:
            return True
        if service.key in self.partner_deadlines_s and service.sharing and rival.sharing:
            return True
        return address not in self.previous(rival) and bool(self._to_restore(rival))

    def _may_write_status(self, service: Service, pool: PoolSpec | None) -> bool:
        """Whether MetalLB should accept an address in the Service's status, which attracts clients until it is revoked.

        In case of doubt, MetalLB first has to give the Service some address of the pool.
        """
        if pool is None or service_annotations.foreign_reason(service, pool):
            return False
        if (claim := self.claims.awaited(service.key)) is not None and claim.balancer == service.balancer:
            return True  # the clients are its own, and all other addresses may be withheld
        if not self.is_served(service):
            return False
        uid = service.metadata.uid
        if service.addresses or uid in self.vacated:
            return True
        return retention.is_surely_admitted(service, pool) and not self.status_writes[uid]

    def is_unwritable(self, pool: str) -> bool:
        """Whether the pool's IPAddressPool cannot be updated, for instance to list released addresses last."""
        conditions = (self.pool_object(pool) or Object()).status.get("conditions", ())
        return any(each.get("reason") == patches.WRITE_FAILED for each in conditions)

    def _should_preassign(self, service: Service, wanted: list[str]) -> bool:
        """Whether a recreated Service should take its free addresses without waiting for MetalLB."""
        if service.addresses or self.status_writes[service.metadata.uid] or not self.is_unwritable(service.pool):
            return False
        # Writes run concurrently, so only one of those that request an address may take it.
        is_first = all(min(self.requesters(each), default="") == service.key for each in wanted)
        is_free = not any(self.used.rivals(each, service) or self.claims.is_outstanding(each) for each in wanted)
        return is_first and is_free and offered(self.metallb_ranges(service.pool), wanted) == set(wanted)

    def writes(self, service: Service, now: str, in_group: Callable[[str], str]) -> Iterator[patches.Write]:
        """Yield the API writes for the Service's address, its MetalLB annotations and its AddressChanged condition."""
        service = self.claims.effective(service)
        restore = self._to_restore(service)
        pool = self.claims.pool_for(service, (*restore, *service.asked))
        annotations = self._annotations(service, pool, restore)
        wanted = [each for each in annotations.get(ADDRESSES_ANNOTATION, "").split(",") if each]
        restoring = bool(set(wanted) & set(restore))
        if restoring and retention.needs_status_write(service, wanted):
            if not self._may_write_status(service, pool):
                annotations = self._annotations(service, pool, ())
            elif not self.used.rivals(wanted[0], service) and self.handover.is_known(service.pool, wanted[0]):
                yield service_patches.assignment(service, wanted[0])
        elif restoring and self._should_preassign(service, wanted) and self._may_write_status(service, pool):
            yield service_patches.assignment(service, *wanted)
        yield from service_patches.for_service(service, self.handover.guarded(service, annotations))
        change = retention.current_change(service) or retention.extended_change(service)
        if not service.addresses and self.previous(service) and self.claims.awaited(service.key) is None:
            change = service.address_changed  # it may get that address back, and nothing else records the change
        if pool is not None and not restoring and (lost := self._missing(service)) and self.is_assigned(service):
            claimant = self.claims.blocker(service, lost[0])
            change = retention.change_reason(service, pool, self.used, lost[0], claimant)
        yield from service_patches.for_address_change(service, change, now, in_group)

    def _is_annotated(self, service: Service) -> bool:
        return all(write.manager != ANNOTATION_MANAGER for write in self.writes(service, "", str))

    def _annotations(self, service: Service, pool: PoolSpec | None, restore: Iterable[str]) -> Mapping[str, str]:
        may_make_room = partial(self._may_make_room, service)
        desired = service_annotations.annotations(service, pool, self.used, restore, may_make_room=may_make_room)
        # With the name of any other pool, MetalLB would revoke the address.
        return {**desired, METALLB_ANNOTATION: ""} if self.awaits_pool(service) else desired
