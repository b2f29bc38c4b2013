"""Decides how a Service gets back the addresses that it had, also after it was deleted and recreated. No I/O.

| the Service, which had other addresses | action |
| --- | --- |
| chooses its address, or has a reservation | forget them |
| has them again, in each of its families | forget them |
| can have one | request it in MetalLB's annotation |
| can have one, but MetalLB would refuse the request | also write it to the status, from which MetalLB adopts it |
| can have one, but MetalLB's webhook is down | the same, or MetalLB could serve a new Service first when it starts |
| can no longer share one with its partners | keep requesting it for a while, in case they get the same edit |
| cannot have one, and was given another | set the condition AddressChanged, then forget them |
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from fsm.overlap import intersects, span
from fsm.records import PoolSpec
from fsm.records.claims import release_command
from orchestrator.kube.api.resources import Json
from orchestrator.kube.metallb.address_ranges import is_assignable
from orchestrator.kube.services.in_use import AddressesInUse
from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, Service, valid_addresses


def by_version(service: Service, addresses: Iterable[str]) -> dict[int, str]:
    """Return the addresses of the Service's families, by IP version."""
    return {version: address for address in sorted(addresses) if (version := span(address)[0]) in service.versions}


def lacks_family(service: Service) -> bool:
    """Whether MetalLB would give the Service an address as soon as one is free."""
    return len(service.addresses) < len(service.versions)


def is_chosen_by_user(service: Service) -> bool:
    return service.overrides_pin or (bool(service.asked) and ADDRESSES_ANNOTATION not in service.ours)


def is_in_pool(pool: PoolSpec, address: str) -> bool:
    return any(intersects(span(address), span(prefix)) for prefix in pool.addresses)


def is_allowed(pool: PoolSpec, address: str) -> bool:
    """Whether MetalLB would give this address to a Service without a reservation."""
    return is_assignable(pool, address) and not (pool.avoid_buggy_ips and address.endswith((".0", ".255")))


def is_surely_admitted(service: Service, pool: PoolSpec) -> bool:
    """Whether the pool is open to the Service regardless of labels, which only MetalLB reads."""
    any_namespace = not pool.namespaces and not pool.namespace_selectors
    return not pool.service_selectors and (any_namespace or service.metadata.namespace in pool.namespaces)


def missing(service: Service, pool: PoolSpec, before: Iterable[str]) -> list[str]:
    """Return those of the Service's previous addresses that it should have and does not."""
    key = service.metadata.namespace, service.metadata.name
    reserved = any((each.namespace, each.name) == key for each in pool.reservations)
    if reserved or is_chosen_by_user(service) or not pool.keep_addresses:
        return []
    return [address for address in by_version(service, before).values() if address not in service.addresses]


def is_pinned(service: Service) -> bool:
    """Whether the Service has the addresses that are requested for it, so that a leader has accepted them."""
    return bool(service.addresses) and set(service.asked) == service.addresses


def needs_status_write(service: Service, wanted: Iterable[str]) -> bool:
    """Whether only the status can bring `wanted` back.

    MetalLB gives a PreferDualStack Service one address if the pool has no other, but refuses a request for one.
    """
    return service.prefers_dual and len(by_version(service, wanted)) < len(service.versions)


def change_reason(service: Service, pool: PoolSpec, used: AddressesInUse, lost: str, claimant: str) -> tuple[str, str]:
    """Return the (reason, message) of the AddressChanged condition of a Service that did not get `lost` back."""
    if rivals := used.rivals(lost, service):
        reason, why = "AddressTaken", f"is in use by the Service {rivals[0]}"
    elif claimant:
        reason, why = "AddressClaimed", f"is kept for the vanished {claimant} until {release_command(claimant)}"
    elif not is_allowed(pool, lost):
        reason, why = "AddressExcluded", f"is reserved, excluded or no longer in EIPPool {pool.name}"
    else:
        reason, why = "NotRestored", "was not given back by MetalLB"
    fix = f"update DNS, or free that address and request it in {ADDRESSES_ANNOTATION}"
    return reason, f"{_has(service)} its previous address {lost} {why}; {fix}"


def current_change(service: Service) -> tuple[str, str] | None:
    """Return the Service's AddressChanged condition, unless it describes addresses that it no longer has."""
    change = service.address_changed
    return change if change is not None and change[1].startswith(_has(service)) else None


def extended_change(service: Service) -> tuple[str, str] | None:
    """Return the AddressChanged condition of a Service that has since got a second address, but not the lost one."""
    reason, message = service.address_changed or ("", "")
    had, _, why = message.removeprefix("it has ").partition(" because")
    is_back = any(why.startswith(f" its previous address {each} ") for each in service.addresses)
    return (reason, _has(service) + why) if had in service.addresses and not is_back else None


def _has(service: Service) -> str:
    return f"it has {' and '.join(sorted(service.addresses))} because"


MAX_RELEASED = 128
"""The maximum number of deleted Services remembered per pool, which is all that the CRD allows."""


class ReleasedAddresses:
    """The last addresses of deleted Services, by pool. Persisted in each EIPPool's `status.released`."""

    def __init__(self) -> None:
        self._by_pool: dict[str, dict[str, tuple[str, ...]]] = {}

    def remember(self, pool: str, service: str, addresses: Iterable[str]) -> None:
        """Remember the addresses of the deleted Service `service` (NAMESPACE/NAME).

        At the limit, evict the oldest entry of the namespace with the most, so that no tenant can displace the others.
        """
        if not pool or not (held := tuple(sorted(addresses))):
            return
        released = self._by_pool.setdefault(pool, {})
        released.pop(service, None)
        released[service] = held
        self._evict(released)

    @staticmethod
    def _evict(released: dict[str, tuple[str, ...]]) -> None:
        while len(released) > MAX_RELEASED:
            (largest, _), *_ = Counter(each.partition("/")[0] for each in released).most_common(1)
            del released[next(each for each in released if each.startswith(f"{largest}/"))]

    def forget(self, pool: str, service_key: str) -> None:
        """Forget the previous addresses of a Service, once it has been recreated and assigned an address."""
        self._by_pool.get(pool, {}).pop(service_key, None)

    def of(self, pool: str, service_key: str) -> tuple[str, ...]:
        """The last addresses of a deleted Service; empty if unknown."""
        return self._by_pool.get(pool, {}).get(service_key, ())

    def to_status(self, pool: str) -> list[Json]:
        released = self._by_pool.get(pool, {})
        return [{"service": service, "addresses": list(addresses)} for service, addresses in released.items()]

    def load_status(self, pool: str, entries: Sequence[Json]) -> None:
        """Load the last leader's `status.released` of the EIPPool. Entries already in memory take precedence."""
        self._by_pool[pool] = read_entries(entries) | self._by_pool.get(pool, {})
        self._evict(self._by_pool[pool])


def read_entries(entries: Sequence[Json]) -> dict[str, tuple[str, ...]]:
    """Return the valid addresses in `status.released` or `status.assigned`, by Service."""
    return {
        str(entry.get("service")): tuple(valid_addresses(map(str, entry.get("addresses", ()))))
        for entry in entries[:MAX_RELEASED]
    }
