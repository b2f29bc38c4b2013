"""Records each Service's addresses as a claim, and compares the claims with a cluster that may have been restored.

| the Service of a claim | the claim |
| --- | --- |
| is seen being deleted | ends |
| is absent from a list | has vanished, unless the same EIPPool object still lists it: then it was deleted |
| is an older version of itself, or a new object, and lacks the addresses | has vanished |
| has other addresses that a leader accepted | follows it, because etcd was restored from an older backup |
| has vanished, and now has the addresses, requests others or was told why not | follows it again |

A Service in service is never evicted. Only an *intruder* is, to which MetalLB has just given a claimed address.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import chain

from msgspec.structs import replace as edited

from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.claims import SERVING_KINDS, Claim, expires_ms, release_command
from orchestrator.kube.api.resources import Object
from orchestrator.kube.services import retention
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.retention import MAX_RELEASED, ReleasedAddresses
from orchestrator.kube.services.service import Service
from orchestrator.process.clock import iso
from orchestrator.store.claims import ClaimBook

PREFIX = "Service/"


@dataclass(eq=False)
class ServiceClaims:
    """Applies the table above to `book`. Services are named NAMESPACE/NAME, and their claims `PREFIX` + that."""

    book: ClaimBook
    used: AddressesInUse
    released: ReleasedAddresses
    service: Callable[[str], Service | None]
    pool: Callable[[str], PoolSpec | None]
    pool_object: Callable[[str], Object | None]
    wall_ms: Callable[[], int]
    pools: Callable[[], Iterable[PoolSpec]] = tuple
    intruders: set[str] = field(default_factory=set)
    rolled_back: set[str] = field(default_factory=set)
    """The Services that come from a snapshot, so that even their pins are outdated."""
    _index: AddressesInUse = field(default_factory=AddressesInUse)
    """The owners of the vanished claims, by address."""
    _indexed: dict[str, frozenset[str]] = field(default_factory=dict)
    _revision: int = -1

    # ---- updates ---------------------------------------------------------------------------------------------------

    def find_vanished(self, services: Collection[Service], unreadable: Collection[str], *, new_leader: bool) -> None:
        """Compare the claims with a complete list of Services. Then `observe` each Service."""
        for owner, claim in self.book.items():
            if claim.vanished_ms or not owner.startswith(PREFIX) or owner.removeprefix(PREFIX) in unreadable:
                continue
            service = self.service(key := owner.removeprefix(PREFIX))
            if service is None:
                # A running leader may already have rewritten a restored pool's status.
                deleted = new_leader and claim.pool_uid == self._uid_of(claim.pool)
                if deleted and self._is_listed(claim.pool, key, claim.addresses):
                    self._put(owner, None)
                    continue
            elif service.addresses == set(claim.addresses):
                continue
            elif _is_older(service, claim):
                self.rolled_back.add(key)
            elif service.metadata.uid == claim.uid or (self._was_accepted(service) and not service.restored):
                continue
            ports = ports_to_keep(key, pool, services) if (pool := self.pool(claim.pool)) is not None else ()
            self._put(owner, replace(claim, vanished_ms=self.wall_ms(), ports=ports))

    def forget(self, key: str) -> None:
        """End the claim of a deleted Service. One that had not got its addresses back yet may be created again."""
        self.intruders.discard(key)
        self.rolled_back.discard(key)
        if self.awaited(key) is None:
            self._put(PREFIX + key, self._as_partner(self.book.get(PREFIX + key)))

    def _as_partner(self, ending: Claim | None) -> Claim | None:
        """A Service that loses an address which is kept for a vanished partner must be able to return to it too."""
        if ending is None or ending.vanished_ms:
            return None
        times_ms = [self.book.vanished[x].vanished_ms for address in ending.addresses for x in self._claimants(address)]
        return replace(ending, vanished_ms=max(times_ms)) if times_ms else None

    def observe(self, service: Service, *, listed: bool = False, gained: bool = False) -> None:
        """Update the Service's claim. If `listed`, it may have had its addresses for long; if `gained`, one is new."""
        key, claim = service.key, self.book.get(PREFIX + service.key)
        is_recent = gained or (key in self.intruders and not listed)
        self.intruders.discard(key)
        if self.book.vanished and self._intrudes(service, listed, is_recent):
            self.intruders.add(key)
            return
        if claim is not None and claim.vanished_ms:
            if not self._is_settled(self.effective(service), claim):
                return
            self.released.forget(service.pool, key)
        self.rolled_back.discard(key)
        partner = None if service.addresses else self._as_partner(claim)
        self._put(PREFIX + key, partner or self._current_claim(service, claim))
        if self.book.vanished and not service.sharing:
            for address in service.addresses:
                for owner in self._claimants(address):
                    lost = self.book.vanished[owner]
                    self._put(owner, replace(lost, taken=(*lost.taken, address)))

    def _current_claim(self, service: Service, before: Claim | None) -> Claim | None:
        head, pool = service.metadata, self.pool(service.pool or service.allocated_from)
        before = before if before is not None and not before.vanished_ms else None
        addresses = tuple(sorted(service.addresses))
        if pool is None or not addresses:  # the claim outlasts MetalLB or the pool, as long as it is requested
            return before if before and set(before.addresses) == set(addresses or service.asked) else None
        if not pool.keep_addresses or not all(retention.is_in_pool(pool, each) for each in addresses):
            return None
        version = _version(service)
        if before is not None and (before.uid, before.addresses) == (head.uid, addresses):
            version = min(version, before.version)
        identity = head.uid, service.created, version, self._uid_of(pool.name), service.balancer
        return Claim(addresses, pool.name, 0, (), *identity, service_ports=service.ports if service.sharing else ())

    def _is_settled(self, service: Service, claim: Claim) -> bool:
        if retention.is_chosen_by_user(service) and set(service.asked).isdisjoint(claim.addresses):
            return True
        if (pool := self.pool(service.pool)) is None:
            return bool(service.addresses) and not service.pool
        if not any(retention.is_in_pool(pool, each) for each in service.addresses):
            return False
        return not retention.missing(service, pool, self.previous(service)) or bool(retention.current_change(service))

    def _intrudes(self, service: Service, listed: bool, is_recent: bool) -> bool:
        suspects = service.addresses if is_recent else service.addresses.difference(service.asked)
        owners = [owner for each in suspects if (owner := self.blocker(service, each))]
        if owners and listed and self._was_accepted(service):
            # Without an EIPPool's name, it has neither a pin nor an entry in the pool's status to prove that.
            return not service.pool and self._follows_snapshot(service, self.book.vanished[owners[0]])
        return bool(owners)

    def _follows_snapshot(self, service: Service, claim: Claim) -> bool:
        """Whether the Service was created after the cluster went back to a time before the claim."""
        is_same_cluster = claim.pool_uid == self._uid_of(claim.pool)
        return is_same_cluster and service.created > claim.created and _version(service) < claim.version

    def _was_accepted(self, service: Service) -> bool:
        """Whether the Service was in service with its addresses, as opposed to being served while no leader watched."""
        name = service.pool or service.allocated_from
        if retention.is_pinned(service) or self._is_listed(name, service.key, tuple(sorted(service.addresses))):
            return True
        if not service.addresses or (service.pool and len(service.addresses) == len(service.versions)):
            return False  # a leader would have pinned it
        status = (self.pool_object(name) or Object()).status
        return bool(status) and (not service.pool or len(status.get("assigned", ())) in (0, MAX_RELEASED))

    def _is_listed(self, pool: str, key: str, addresses: tuple[str, ...]) -> bool:
        assigned = (self.pool_object(pool) or Object()).status.get("assigned", ())
        return {"service": key, "addresses": list(addresses)} in assigned

    def _uid_of(self, pool: str) -> str:
        found = self.pool_object(pool)
        return found.metadata.uid if found is not None else ""

    def _put(self, owner: str, claim: Claim | None) -> None:
        indexed = self._revision == self.book.revision
        self.book.put(owner, claim)
        if indexed and self._revision != self.book.revision:
            self._reindex(owner)
            self._revision = self.book.revision

    def _reindex(self, owner: str) -> None:
        before = self._indexed.pop(owner, frozenset())
        if (claim := self.book.vanished.get(owner)) is not None:
            self._indexed[owner] = kept_addresses(owner, claim)
        self._index.update(owner, before, self._indexed.get(owner, frozenset()))

    # ---- queries ---------------------------------------------------------------------------------------------------

    def awaited(self, key: str) -> Claim | None:
        """Return the Service's claim if it has vanished and is not settled yet."""
        return self.book.vanished.get(PREFIX + key)

    def previous(self, service: Service) -> tuple[str, ...]:
        """Return the addresses to give back to the Service. They follow their prefix into a pool of another name."""
        claim, pool = self.awaited(service.key), self.pool(service.pool)
        if claim is None or pool is None:
            return ()
        applies = claim.pool == pool.name or any(retention.is_in_pool(pool, each) for each in claim.addresses)
        return claim.addresses if applies else ()

    def effective(self, service: Service) -> Service:
        """Return the Service as it is treated: an intruder is pending, and a returning one names its pool."""
        if not self.book.vanished:
            return service
        if service.key in self.intruders:
            service = edited(service, addresses=frozenset())
        claim = self.awaited(service.key)
        if claim is None or service.pool or service.balancer != claim.balancer or retention.is_chosen_by_user(service):
            return service
        pool, requested = self._pool_of(claim), service.requested_pool
        if pool is not None and (requested == pool.name or (pool.auto_assign and not requested)):
            return edited(service, pool=pool.name)
        return service

    def _pool_of(self, claim: Claim) -> PoolSpec | None:
        """Return the pool that has the claimed addresses now, or else the one that had them."""
        named = self.pool(claim.pool)
        live = (pool for pool in chain((named,), self.pools()) if pool is not None and not pool.deleted)
        return next((pool for pool in live if any(retention.is_in_pool(pool, x) for x in claim.addresses)), named)

    def blocker(self, service: Service, address: str) -> str:
        """Return the owner of a claim that keeps `address` from the Service, or ""."""
        owners = self._claimants(address)
        if owners and self._is_in_service(address, service.key):
            ports = set(() if self.used.rivals(address, service) else service.ports)
            owners = tuple(each for each in owners if ports.intersection(self.book.vanished[each].service_ports))
        if not owners or self._is_entitled(service, address):
            return ""
        pool = self.pool(service.pool or service.allocated_from)
        return owners[0] if pool is not None and is_withheld(pool, address, owners) else ""

    def port_conflict(self, service: Service, requested: Collection[str]) -> tuple[str, str] | None:
        """Return (address, owner) if MetalLB could give a pending Service the place of a vanished sharing partner."""
        if service.addresses or not service.sharing or (pool := self.pool(service.pool)) is None:
            return None
        claimed = (address for prefix in pool.addresses for address, _ in self._vanished().holders(span(prefix)))
        for address in requested or claimed:
            is_shared = span(address)[0] in service.versions and self._is_in_service(address, service.key)
            if is_shared and (owner := self.blocker(service, address)):
                return address, owner
        return None

    def _is_entitled(self, service: Service, address: str) -> bool:
        own = self.book.get(PREFIX + service.key)
        return own is not None and address in own.addresses and address not in own.taken

    def outstanding(self, pool: PoolSpec) -> Iterator[tuple[str, tuple[str, ...]]]:
        """Yield the pool's addresses that wait for the owners of their claims, with those."""
        for prefix in pool.addresses if self.book.vanished else ():
            for address, owners in self._vanished().holders(span(prefix)):
                if is_withheld(pool, address, owners) and not self._is_in_service(address):
                    yield address, owners

    def is_outstanding(self, address: str) -> bool:
        return bool(self._claimants(address)) and not self._is_in_service(address)

    def pool_for(self, service: Service, wanted: Iterable[str]) -> PoolSpec | None:
        """Return the Service's pool as it applies to those of the `wanted` addresses that somebody claims.

        Others' claims are excluded. Its own is not, because a Service keeps an address that is excluded later.
        """
        if (pool := self.pool(service.pool)) is None or not self.book.vanished:
            return pool
        own = [span(each) for each in self.previous(service) if self._is_entitled(service, each)]
        excluded = tuple(each for each in pool.excluded if not any(intersects(span(each), x) for x in own))
        excluded += tuple(each for each in wanted if self.blocker(service, each))
        return pool if excluded == pool.excluded else replace(pool, excluded=excluded)

    def describe(self, address: str, owner: str) -> str:
        """Say who claims the address, and how to end that."""
        until = iso(expires_ms(owner, self.book.vanished[owner]))
        fix = f"restore that object, or run {release_command(owner)}"
        return f"{address} is kept until {until} for {owner}, which the cluster has lost; {fix}"

    def _is_in_service(self, address: str, besides: str = "") -> bool:
        """Whether a Service rightly has the address. Intruders that share one must not vouch for each other."""
        holders = (key for _, keys in self.used.holders(span(address)) for key in keys)
        others = (self.service(key) for key in holders if key != besides and key not in self.intruders)
        return any(x and (not besides or address in x.asked or self._is_entitled(x, address)) for x in others)

    def _claimants(self, address: str) -> tuple[str, ...]:
        return next((owners for _, owners in self._vanished().holders(span(address))), ())

    def _vanished(self) -> AddressesInUse:
        if self._revision != self.book.revision:
            self._revision = self.book.revision
            for owner in sorted(self._indexed.keys() | self.book.vanished.keys()):
                self._reindex(owner)
        return self._index


def kept_addresses(owner: str, claim: Claim) -> frozenset[str]:
    """Return the addresses that wait for a vanished owner."""
    waits = claim.vanished_ms and not owner.startswith(SERVING_KINDS)
    return frozenset(claim.addresses if waits else ()).difference(claim.taken)


def is_withheld(pool: PoolSpec, address: str, owners: tuple[str, ...]) -> bool:
    """A reservation outranks a claim, and `keepAddresses: false` ends those of Services."""
    if pool.locator or any(each.address == address for each in pool.reservations):
        return False
    return pool.keep_addresses or not all(owner.startswith(PREFIX) for owner in owners)


def _version(service: Service) -> int:
    return int(text) if (text := service.metadata.resource_version).isdigit() else 0


def _is_older(service: Service, claim: Claim) -> bool:
    return _version(service) < claim.version if service.metadata.uid == claim.uid else service.created < claim.created


Port = tuple[str, str, int]
"""(EdgeGateway, protocol, port). A port has one holder for both IP versions."""


def holdings(pools: Iterable[PoolSpec]) -> set[tuple[str, Port]]:
    """Return the Services that have shared ports, with each port."""
    claims = ((pool, claim) for pool in pools if pool.services is not None for claim in pool.services.claims)
    return {(claim.service, (pool.gateway_ref, claim.mapping.protocol, claim.mapping.port)) for pool, claim in claims}


def ports_to_keep(key: str, pool: PoolSpec, services: Iterable[Service]) -> tuple[Port, ...]:
    """Return the Service's ports in the stored pool, except those that went to others after etcd's backup."""
    if not (ports := sorted(port for holder, port in holdings([pool]) if holder == key)):
        return ()
    public = (x for x in services if x.addresses and x.served and x.served.address and x.served.reason != "PortTaken")
    in_service = {port for each in public if each.key != key for port in each.ports}
    return tuple(port for port in ports if port[1:] not in in_service)


class KeptPorts:
    """Keeps a vanished Service's ports of the edges' own address, which are all that its clients know of it. No I/O."""

    def __init__(self) -> None:
        self.withheld: dict[Port, str] = {}
        """The vanished Service of each port."""
        self.preferred: set[tuple[str, Port]] = set()
        """These outlast the claims, which end when a Service has its address, until etcd has a holder for the port."""

    def update(self, vanished: Mapping[str, Claim], stored: Iterable[PoolSpec]) -> None:
        self.withheld = {port: owner.partition("/")[2] for owner, claim in vanished.items() for port in claim.ports}
        if self.preferred:
            held = {port for _, port in holdings(stored)}
            self.preferred = {each for each in self.preferred if each[1] not in held}
        self.preferred |= {(key, port) for port, key in self.withheld.items()}
