"""Hands claimed addresses back to their Services, so that MetalLB gives them to no other in between.

MetalLB cannot keep an address for one Service. So it learns of a claimed address only when the owner requests it, and
when every other pending Service requests its own, has a free one to get, or is *parked* on a pool that does not exist.
A PreferDualStack Service that lacks the address's family is *frozen* meanwhile.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from fsm.hold_down import HoldDown
from fsm.overlap import span
from fsm.records import PoolSpec
from fsm.records.claims import release_command
from fsm.text import name_list
from orchestrator.kube.api.informer import Informer
from orchestrator.kube.metallb.address_ranges import Offer, free_count, offered
from orchestrator.kube.services import retention
from orchestrator.kube.services.claims import PREFIX, ServiceClaims
from orchestrator.kube.services.retention import lacks_family
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, METALLB_ANNOTATION, Service
from orchestrator.kube.services.service_annotations import Reason

PARKED_SUFFIX = ".claimed"
MAX_WAIT_S = 10.0
"""How long an address waits for the annotations of the Services, which another controller may keep removing."""
CONTEST_S = 3.0
"""How long it then stays on offer although an intruder has it. Each eviction gives the owner another chance."""
QUIET_S = 1.0
"""How long no Service must have arrived. One that arrives while an address returns could get it first."""
METALLB_READS_S = 0.5
"""The time for MetalLB to read a changed IPAddressPool. Until then it would revoke an address written to a status."""


@dataclass(eq=False)
class _PoolState:
    claimed: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The owners, by address."""
    wanted: set[str] = field(default_factory=set)
    """The claimed addresses whose owners are back."""
    returning: set[str] = field(default_factory=set)
    known: set[str] = field(default_factory=set)
    """The returning addresses that MetalLB has had time to read."""
    exposed: set[str] = field(default_factory=set)
    """The withheld addresses that the IPAddressPool still has, as after a restore while MetalLB's webhook is down."""
    free: dict[int, int] = field(default_factory=dict)
    """Unclaimed free addresses, by IP version."""
    admitted: set[str] = field(default_factory=set)
    """The pending Services for which those are enough."""
    pending: set[str] = field(default_factory=set)
    last_arrival_s: float = 0.0
    contest_ends_s: float | None = None
    timers: HoldDown[str] = field(default_factory=HoldDown)

    def set_free(self, free: dict[int, int]) -> None:
        """Admit the Services anew if others have taken addresses that they were to get."""
        if any(count < min(self.free.get(version, count), len(self.admitted)) for version, count in free.items()):
            self.admitted = set()
        self.free = free


@dataclass(eq=False)
class Handover:
    claims: ServiceClaims
    is_annotated: Callable[[Service], bool]
    """Whether the Service has the annotations that it should have."""
    ranges: Callable[[str], Iterable[str]]
    """The addresses in a pool's IPAddressPool."""
    port_waiters: set[str] = field(default_factory=set)
    """The Services that are parked for a claimed port, until they are queued again."""
    _pools: dict[str, _PoolState] = field(default_factory=dict)

    @property
    def pools(self) -> list[str]:
        """The pools that had claimed addresses at their last update."""
        return list(self._pools)

    @property
    def is_under_way(self) -> bool:
        return any(state.wanted != state.known or state.contest_ends_s is not None for state in self._pools.values())

    def drop(self, pool: str) -> bool:
        return self._pools.pop(pool, None) is not None

    def update(self, pool: PoolSpec, members: Iterable[Service], now_s: float) -> bool:
        """Advance the pool's handover, and return whether anything changed. `members` are the Services that name it."""
        if not (claimed := dict(self.claims.outstanding(pool))):
            return self.drop(pool.name)
        state = self._pools.setdefault(pool.name, _PoolState())
        before = state.claimed, state.wanted, state.returning, state.known, state.free, state.admitted
        back = {x: owner for x, owners in claimed.items() if (owner := self._returned_owner(pool, x, owners))}
        pending = [each for each in members if retention.lacks_family(each) or each.key in self.claims.intruders]
        state.claimed, state.wanted = claimed, set(back)
        state.admitted = state.admitted & {each.key for each in pending if not each.addresses}
        state.set_free(self._free(pool, claimed))
        if (keys := {each.key for each in pending}) - state.pending:
            state.last_arrival_s = now_s
        state.pending, is_quiet = keys, now_s - state.last_arrival_s >= QUIET_S
        vacant = {address for address in back if not self.claims.used.holder(address)}
        if state.contest_ends_s is not None and now_s >= state.contest_ends_s:
            state.contest_ends_s = None
        state.returning = state.returning & (vacant if state.contest_ends_s is None else state.wanted)
        ready = {address for address in vacant - state.returning if self.is_annotated(back[address])}
        overdue = state.timers.observe("annotations", not vacant <= state.returning, now_s, MAX_WAIT_S)
        if overdue or (ready and is_quiet and all(map(self.is_annotated, pending))):
            # Without their requests, MetalLB would mix up the addresses of several owners.
            first = back[min(vacant - state.returning)].key
            state.returning = state.returning | (ready or {each for each in vacant if back[each].key == first})
            state.timers = HoldDown()
            if overdue:
                state.contest_ends_s = now_s + CONTEST_S
        state.known = state.known & state.returning
        in_metallb = offered(self.ranges(pool.name), claimed)
        written = state.known != state.returning and state.returning <= in_metallb
        if state.timers.observe("MetalLB", written, now_s, METALLB_READS_S):
            state.known = state.returning
        was_exposed, state.exposed = state.exposed, in_metallb - state.returning
        if state.exposed != was_exposed:
            return True
        return before != (state.claimed, state.wanted, state.returning, state.known, state.free, state.admitted)

    def _returned_owner(self, pool: PoolSpec, address: str, owners: Iterable[str]) -> Service | None:
        services = (self.claims.service(each.removeprefix(PREFIX)) for each in owners if each.startswith(PREFIX))
        found = (self.claims.effective(each) for each in services if each is not None)
        return next((each for each in found if each.pool == pool.name or address in each.asked), None)

    def _free(self, pool: PoolSpec, claimed: Iterable[str]) -> dict[int, int]:
        free = {version: free_count(pool, self.claims.used, version) for version in (4, 6)}
        for address in claimed:
            if retention.is_allowed(pool, address) and not self.claims.used.holder(address):
                free[span(address)[0]] -= 1
        return free

    def offer(self, pool: PoolSpec) -> Offer:
        """Return what MetalLB may know. A new claim counts at once, without an `update`."""
        if not (claimed := dict(self.claims.outstanding(pool))):
            return Offer()
        returning = frozenset(self._pools.get(pool.name, _PoolState()).returning & claimed.keys())
        owners = {owner for each in claimed.values() for owner in each}
        command = release_command(min(owners) if len(owners) == 1 else "OBJECT")
        text = f"addresses are kept for {name_list(owners)}, which the cluster has lost; to free them, run {command}"
        return Offer(frozenset(claimed) - returning, returning, text)

    def is_known(self, pool: str, address: str) -> bool:
        """Whether MetalLB would accept the address in its owner's status."""
        return not self.claims.is_outstanding(address) or address in self._pools.get(pool, _PoolState()).known

    def guarded(self, service: Service, annotations: Mapping[str, str]) -> Mapping[str, str]:
        """Return the Service's annotations, changed if MetalLB could give it another's address."""
        parked = {METALLB_ANNOTATION: service.pool + PARKED_SUFFIX}
        requested = service.asked if retention.is_chosen_by_user(service) else _pin(annotations)
        if self.claims.port_conflict(service, requested):
            self.port_waiters.add(service.key)
            return parked
        state = self._pools.get(service.pool)
        if state is None or not (state.wanted or state.exposed):
            return annotations
        if address := self._to_freeze(service, annotations, state):
            # MetalLB finds two addresses of one family invalid. It then keeps what the status has, and adds nothing.
            return {**annotations, ADDRESSES_ANNOTATION: f"{address},{address}"}
        if service.addresses:
            return annotations
        own = {each for each in self.claims.previous(service) if PREFIX + service.key in state.claimed.get(each, ())}
        if retention.is_chosen_by_user(service):
            safe = not any(each in state.wanted or each in state.exposed for each in set(service.asked) - own)
        elif ADDRESSES_ANNOTATION in annotations or not state.exposed <= own:
            safe = ADDRESSES_ANNOTATION in annotations
        elif not (safe := state.wanted <= own or service.key in state.admitted):
            contested = {span(each)[0] for each in state.claimed}.intersection(service.versions)
            if safe := all(state.free[version] > len(state.admitted) for version in contested):
                state.admitted.add(service.key)
        return annotations if safe else parked

    def _to_freeze(self, service: Service, annotations: Mapping[str, str], state: _PoolState) -> str:
        """Return the only address of a Service to which MetalLB could add a claimed one of the other family, or ""."""
        is_managed = annotations.get(METALLB_ANNOTATION) and not retention.is_chosen_by_user(service)
        if not (service.prefers_dual and is_managed) or service.key in self.claims.intruders:
            return ""
        addresses = service.addresses.union(_pin(annotations))
        if len(addresses) != 1:
            return ""
        (address,) = addresses
        lacking = set(service.versions) - {span(address)[0]}
        return address if any(span(each)[0] in lacking for each in state.wanted | state.exposed) else ""

    def port_reason(self, service: Service) -> Reason | None:
        """Return the (reason, message) of a Service that is parked for a claimed port, or None."""
        conflict = self.claims.port_conflict(service, service.asked)
        return ("AddressClaimed", f"its port on {self.claims.describe(*conflict)}") if conflict else None

    def pending_reason(self, service: Service) -> Reason | None:
        """Return the (reason, message) of a pending Service that a claim blocks, or None."""
        for address in service.asked:
            if owner := self.claims.blocker(service, address):
                return "AddressClaimed", self.claims.describe(address, owner)
        state = self._pools.get(service.pool)
        if state is None or service.asked:
            return None
        parked = service.metallb_pool == service.pool + PARKED_SUFFIX
        exhausted = [version for version in service.versions if parked or state.free[version] <= 0]
        for address in state.claimed:
            if span(address)[0] in exhausted and (owner := self.claims.blocker(service, address)):
                return "AddressClaimed", f"no other address is free, and {self.claims.describe(address, owner)}"
        return None


def _pin(annotations: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(filter(None, annotations.get(ADDRESSES_ANNOTATION, "").split(",")))


@dataclass(eq=False)
class ClaimSync:
    """Decides when the Services' claims are compared with the cluster, and when their handover advances."""

    informer: Informer[Service]
    claims: ServiceClaims
    handover: Handover
    pools_listed: Callable[[], bool]
    members: Callable[[str], Iterable[str]]
    """The Services that name a pool."""
    enqueue: Callable[[str], None]
    """Queues a Service for reconciling."""
    has_caught_up: Callable[[str], bool]
    """Whether a pool's stored spec is the cluster's. Acting on a backup's would take addresses away."""
    _compared: tuple[int, int] | None = None
    """The book's load and the informer's list that were last compared."""
    _postponed: set[str] = field(default_factory=set)
    _postponed_pools: set[str] = field(default_factory=set)
    _pool_states: dict[str, object] = field(default_factory=dict)
    _revision: int = -1
    """That of the book at the last tick, or -1 after any other change."""

    def is_ready(self) -> bool:
        """Compare the claims with a new list of Services; return False if either is not known yet."""
        book, informer = self.claims.book, self.informer
        if not book.is_open or not informer.is_current or not self.pools_listed():
            return False
        if (before := self._compared) != (book.loads, informer.replacements):
            self._compared, self._revision = (book.loads, informer.replacements), -1
            unreadable = set(map("/".join, informer.skipped))
            self.claims.find_vanished(informer.objects.values(), unreadable, new_leader=before is None)
            for service in informer.objects.values():
                self.claims.observe(service, listed=service.key not in self.claims.intruders)
        return True

    def may_plan(self, service: Service) -> bool:
        """Whether a Service's writes can be computed. If not, it is queued once they can."""
        ready = self.is_ready() and self.has_caught_up(service.pool)
        if not ready and (service.pool or service.ours or service.address_changed):
            self._postponed.add(service.key)
        return ready

    def may_offer(self, pool: str) -> bool:
        """Whether MetalLB may be given a pool's addresses. During an outage, the cluster may have been replaced."""
        ready, caught_up = self.is_ready(), self.has_caught_up(pool)
        if not (ready and caught_up):
            self._postponed_pools.add(pool)
        return caught_up and (ready or self.claims.book.is_empty)

    def on_service(self, old: Service | None, new: Service | None) -> None:
        self._revision = -1
        if new is None and old is not None and not self.informer.replacing:
            self.claims.forget(old.key)
        elif new is not None and self.is_ready():
            self.claims.observe(new, gained=bool(new.addresses.difference(old.addresses if old else ())))

    def on_pool(self, name: str, pool: PoolSpec | None) -> None:
        """Record the Services that had their addresses before their pool was accepted or changed."""
        self._revision = -1
        if pool is None:
            self._pool_states.pop(name, None)
        elif self.is_ready() and self._pool_states.get(name) != (state := (pool.addresses, pool.keep_addresses)):
            self._pool_states[name] = state
            used = self.claims.used
            keys = {key for prefix in pool.addresses for _, holders in used.holders(span(prefix)) for key in holders}
            for service in self._services(keys - self.claims.intruders):
                self.claims.observe(service, listed=True)

    def tick(self, pools: Iterable[PoolSpec], now_s: float) -> set[str]:
        """Advance the handovers, and return the pools whose IPAddressPool or status may need an update."""
        if not self.is_ready():
            return set()
        book, changed = self.claims.book, set(filter(self.has_caught_up, self._postponed_pools))
        self._postponed_pools -= changed
        waiting = {each.key for each in self._services(self._postponed) if not self.has_caught_up(each.pool)}
        due, self._postponed = self._postponed - waiting, waiting
        has_news = self._revision != book.revision or self.handover.is_under_way
        if has_news:
            due |= self.handover.port_waiters
            self.handover.port_waiters.clear()
        if has_news and (book.vanished or self.handover.pools or self.claims.intruders):
            unsettled = {owner.removeprefix(PREFIX) for owner in book.vanished} | self.claims.intruders
            for service in self._services(unsettled):
                self.claims.observe(service)
            if advanced := self._advance(pools, now_s):
                changed |= advanced
                members = self._services(key for pool in advanced for key in self.members(pool))
                due |= unsettled | {each.key for each in members if lacks_family(each)}
        self._revision = book.revision
        for service in self._services(due):
            self.enqueue(service.key)
        return changed

    def _advance(self, pools: Iterable[PoolSpec], now_s: float) -> set[str]:
        gone = [name for name in self.handover.pools if self.claims.pool(name) is None]
        advanced = (x.name for x in pools if self.handover.update(x, self._services(self.members(x.name)), now_s))
        return {*filter(self.handover.drop, gone), *advanced}

    def _services(self, keys: Iterable[str]) -> Iterable[Service]:
        return (service for key in keys if (service := self.claims.service(key)) is not None)
