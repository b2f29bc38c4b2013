"""Tracks the addresses that Services use: those assigned to them, and those that they list in `spec.externalIPs`.

Services of every type may have `spec.externalIPs`, and MetalLB knows nothing of them.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Collection, Iterator
from ipaddress import ip_address

import msgspec
from msgspec.structs import replace as edited

from fsm.overlap import Span, span
from orchestrator.kube.api.resources import BasicMetadata
from orchestrator.kube.services.service import MAX_PORTS, Service, valid_addresses


class _Index:
    """The Services of each address, with the addresses in order."""

    def __init__(self) -> None:
        self.services: dict[str, dict[str, None]] = {}
        self._order: list[tuple[int, int]] = []

    def update(self, service: str, old: frozenset[str], new: frozenset[str]) -> None:
        for address in new - old:
            if address not in self.services:
                insort(self._order, _number(address))
            self.services.setdefault(address, {})[service] = None
        for address in old - new:
            del self.services[address][service]
            if not self.services[address]:
                del self.services[address]
                del self._order[bisect_left(self._order, _number(address))]

    def of(self, address: str) -> Collection[str]:
        return self.services.get(address, ())

    def count(self, within: Span) -> int:
        begin, end = self._index_range(within)
        return end - begin

    def numbers(self, within: Span) -> list[int]:
        begin, end = self._index_range(within)
        return [number for _, number in self._order[begin:end]]

    def addresses(self, within: Span) -> list[str]:
        return [format_address(within[0], number) for number in self.numbers(within)]

    def _index_range(self, within: Span) -> tuple[int, int]:
        version, first, last = within
        return bisect_left(self._order, (version, first)), bisect_right(self._order, (version, last))


class AddressesInUse:
    """A sorted index of the addresses in use. A Service *holds* its assigned ones, and *lists* its external IPs."""

    def __init__(self, service: Callable[[str], Service | None] = lambda key: None) -> None:
        """`service` looks up a Service by NAMESPACE/NAME. One that it does not know shares its address with nobody."""
        self._service = service
        self._held, self._listed, self._requested = _Index(), _Index(), _Index()
        self._listed_ports: dict[str, frozenset[tuple[str, int]]] = {}

    def update(self, service: str, old: frozenset[str], new: frozenset[str]) -> None:
        """Record that the addresses of the Service `service` (NAMESPACE/NAME) changed from `old` to `new`."""
        self._held.update(service, old, new)

    def update_requests(self, service: str, old: frozenset[str], new: frozenset[str]) -> None:
        """Like `update`, for the addresses that the Service requests and lacks."""
        self._requested.update(service, old, new)

    def update_listed(self, old: ExternalIPs | None, new: ExternalIPs | None) -> frozenset[str]:
        """Record a change of a Service's `spec.externalIPs` or ports, and return the addresses that it concerns."""
        key, before, after = (new or old or ExternalIPs()).key, old or ExternalIPs(), new or ExternalIPs()
        self._listed.update(key, before.addresses, after.addresses)
        if after.addresses:
            self._listed_ports[key] = after.ports
        else:
            self._listed_ports.pop(key, None)
        if before.ports == after.ports:
            return before.addresses ^ after.addresses
        return before.addresses | after.addresses

    @property
    def total(self) -> int:
        """How many addresses are assigned in the whole cluster."""
        return len(self._held.services)

    def count(self, within: Span) -> int:
        """How many addresses of a range are in use; one that several Services share counts once."""
        return len(self.numbers(within)) if self._listed.count(within) else self._held.count(within)

    def numbers(self, within: Span) -> list[int]:
        """The addresses in use within a range, as sorted integers."""
        return sorted({*self._held.numbers(within), *self._listed.numbers(within)})

    def held_numbers(self, within: Span) -> list[int]:
        """Like `numbers`, but only the assigned addresses."""
        return self._held.numbers(within)

    def holders(self, within: Span) -> Iterator[tuple[str, tuple[str, ...]]]:
        """Yield each assigned address in the range `within`, in order, with the Services that hold it."""
        for address in self._held.addresses(within):
            yield address, tuple(self._held.of(address))

    def users(self, within: Span) -> Iterator[tuple[str, tuple[str, ...]]]:
        """Like `holders`, with the listed addresses and their Services too."""
        for number in self.numbers(within):
            address = format_address(within[0], number)
            yield address, tuple(dict.fromkeys((*self._held.of(address), *self._listed.of(address))))

    def holder(self, address: str) -> str:
        """NAMESPACE/NAME of the first Service that got the address; empty if none has it."""
        return next(iter(self._held.of(address)), "")

    def listers(self, address: str) -> Collection[str]:
        return self._listed.of(address)

    def rivals(self, address: str, service: Service) -> list[str]:
        """Return the holders with which MetalLB would not let `service` share `address`, and listers of its ports."""
        others = (key for key in self._held.of(address) if key != service.key)
        holders = [key for key in others if not _can_share(service, self._service(key))]
        return holders + self._listers_of_ports(address, service)

    def is_withheld(self, address: str) -> bool:
        """Whether MetalLB must not know an address: it is listed, and no Service holds it or may have it on request."""
        if not self.listers(address) or self.holder(address):
            return False
        requesters = filter(None, map(self._service, self._requested.of(address)))
        return all(self._listers_of_ports(address, each) for each in requesters)

    def withheld(self, within: Span) -> Iterator[str]:
        return filter(self.is_withheld, self._listed.addresses(within))

    def clashes(self, within: Span) -> Iterator[tuple[str, str, str]]:
        """Yield (address, holder, lister) wherever two Services have the same port of an address."""
        for address in self._listed.addresses(within):
            for holder in filter(None, map(self._service, self._held.of(address))):
                yield from ((address, holder.key, lister) for lister in self._listers_of_ports(address, holder))

    def _listers_of_ports(self, address: str, service: Service) -> list[str]:
        others = (key for key in self.listers(address) if key != service.key)
        return [key for key in others if not self._listed_ports[key].isdisjoint(service.ports)]


def _can_share(service: Service, other: Service | None) -> bool:
    if other is None or not service.sharing or service.sharing != other.sharing:
        return False
    return set(service.ports).isdisjoint(other.ports)


def format_address(version: int, number: int) -> str:
    return str(ip_address(number.to_bytes(4 if version == 4 else 16)))


def _number(address: str) -> tuple[int, int]:
    return span(address)[:2]


MAX_EXTERNAL_IPS = 256
"""The maximum number of addresses read per Service."""


class ExternalIPs(msgspec.Struct, frozen=True):
    """The part of any Service that concerns its `spec.externalIPs`."""

    metadata: BasicMetadata = BasicMetadata()
    addresses: frozenset[str] = frozenset()
    ports: frozenset[tuple[str, int]] = frozenset()
    """As in `Service`; empty without addresses."""

    @property
    def key(self) -> str:
        """NAMESPACE/NAME"""
        return f"{self.metadata.namespace}/{self.metadata.name}"


class _Port(msgspec.Struct, frozen=True, gc=False):
    protocol: str = "TCP"
    port: int = 0


class _Spec(msgspec.Struct, frozen=True):
    addresses: list[str] = msgspec.field(name="externalIPs", default=[])
    ports: list[_Port] = []


class _RawService(msgspec.Struct, frozen=True):
    metadata: BasicMetadata = BasicMetadata()
    spec: _Spec = _Spec()


_decode = msgspec.json.Decoder(_RawService).decode


def read_external_ips(data: bytes | msgspec.Raw) -> ExternalIPs:
    """Parse a Service from the API server's JSON. Raises msgspec.MsgspecError."""
    raw = _decode(data)
    if not (addresses := frozenset(valid_addresses(raw.spec.addresses[:MAX_EXTERNAL_IPS]))):
        return ExternalIPs(raw.metadata)
    ports = frozenset((each.protocol.lower(), each.port) for each in raw.spec.ports[:MAX_PORTS])
    return ExternalIPs(raw.metadata, addresses, ports)


EVICTION_LIMIT_S = 10.0
"""After this time clients may know the address, so the Service keeps it."""


class Trespassers:
    """Notices a Service to which MetalLB gave an address of another's `spec.externalIPs` before bgplb withheld it.

    Such a *trespasser* counts as pending. Its address is therefore withheld and not pinned, and MetalLB assigns
    another.
    """

    def __init__(self, used: AddressesInUse) -> None:
        self._used = used
        self._by_key: dict[str, tuple[frozenset[str], float]] = {}
        """The addresses of each trespasser, and until when it may lose them."""

    def observe(self, old: Service, new: Service, previous: Collection[str], now_s: float) -> None:
        """Judge a change of a Service, before `used` knows of it. It may return to its `previous` addresses."""
        unasked = new.addresses.difference(new.asked, previous)
        if not old.addresses and any(self._is_anothers(address, new.key) for address in unasked):
            self._by_key.setdefault(new.key, (new.addresses, now_s + EVICTION_LIMIT_S))

    def _is_anothers(self, address: str, key: str) -> bool:
        return self._used.is_withheld(address) and key not in self._used.listers(address)

    def visible(self, service: Service | None) -> Service | None:
        """Return the Service as the controller treats it."""
        if service is None or service.key not in self._by_key:
            return service
        addresses, _ = self._by_key[service.key]
        return edited(service, addresses=frozenset()) if service.addresses == addresses else service

    def forget_unless(self, key: str, addresses: frozenset[str]) -> None:
        """Forget a trespasser whose addresses are now other than those that made it one."""
        if key in self._by_key and self._by_key[key][0] != addresses:
            del self._by_key[key]

    def remaining_s(self, key: str, now_s: float) -> float | None:
        """Return how much longer the Service may be evicted, or None if it is no trespasser."""
        return self._by_key[key][1] - now_s if key in self._by_key else None

    def tolerate(self, key: str) -> None:
        del self._by_key[key]
