"""Checks both backends of the pools that have a backup, whichever of them gets the clients.

The pool's own checks use the pool address, and so test only the backend in use. These use an alias of that address
for each backend, which has forwarding rules like the pool's.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import reduce
from ipaddress import ip_network
from itertools import count
from operator import or_
from zlib import crc32

from dataplane.nft.clients import Activity
from fsm.health.service import worst_result
from fsm.ports import Clock
from fsm.records import HealthCheck, NodePool
from fsm.records.forwarding import CHECK_INTERVAL_S, EVERY_PORT, FIRST_PORT, Forward, format_ports
from fsm.records.reports import CheckBasis
from orchestrator.gateway.client_evidence import CACHE_S, ClientEvidence, Unanswered
from orchestrator.gateway.service_checks import Check, CheckContext, ForwardCheck, ServiceChecks

ALIASES = {4: ip_network("169.254.192.0/18"), 6: ip_network("fd62:6770:6c62:2::/114")}
FAST_INTERVAL_S = 1
"""Replaces the default interval for handshakes. Other checks keep it, because their timeout depends on it."""
_PORTS, _HEALTH_CHECK = "ports", "health check"


@dataclass(frozen=True, slots=True)
class Backend:
    """One backend of a pool, with aliases in place of the pool's addresses.

    `stated` are its forwards before their hosts are resolved, and `ports` has them afterwards.
    """

    pool: str
    stated: tuple[Forward, ...]
    ports: ForwardCheck
    health_check: HealthCheck | None


class Aliases:
    """Allocates the aliases of one pass. They follow from a hash, so that a new pool restarts no other's checks."""

    def __init__(self) -> None:
        self.addresses: dict[str, str] = {}
        """The pool address of each alias."""
        self._allocated: dict[tuple[str, str], str] = {}

    def backend(
        self,
        key: str,
        name: str,
        forwards: Iterable[Forward],
        health_check: HealthCheck | None,
        resolve: Callable[[tuple[Forward, ...]], ForwardCheck],
    ) -> Backend:
        """Describe the backend `key`, to which these `forwards` of the pool `name` lead."""
        stated = tuple(_as_check(each, self._alias(key, each)) for each in forwards)
        ports, aliased = resolve(stated), None
        if health_check and (forward := _checked_forward(stated, health_check, self.addresses)):
            host = health_check.host or format_ports(health_check.address, health_check.port, health_check.port)
            aliased = replace(health_check, address=forward.address, host=host)
        has_rules = not (ports.refused or ports.unresolved) and all(each.to for each in ports.forwards)
        return Backend(name, stated, ports, aliased if has_rules else None)

    def _alias(self, key: str, forward: Forward) -> str:
        if (key, forward.address) not in self._allocated:
            network = ALIASES[forward.version]
            offsets = count(crc32(f"{key} {forward.address}".encode()))
            candidates = (str(network[1 + offset % (network.num_addresses - 2)]) for offset in offsets)
            alias = self._allocated[key, forward.address] = next(x for x in candidates if x not in self.addresses)
            self.addresses[alias] = forward.address
        return self._allocated[key, forward.address]


def _as_check(forward: Forward, alias: str) -> Forward:
    is_handshake = forward.protocol == "tcp" and forward.check in (EVERY_PORT, FIRST_PORT)
    is_fast = is_handshake and forward.check_interval_s == CHECK_INTERVAL_S
    interval_s = FAST_INTERVAL_S if is_fast else forward.check_interval_s
    return replace(forward, address=alias, masquerade=True, check_interval_s=interval_s)


def _checked_forward(forwards: Iterable[Forward], check: HealthCheck, addresses: Mapping[str, str]) -> Forward | None:
    same = (each for each in forwards if (addresses[each.address], each.protocol) == (check.address, "tcp"))
    return next((each for each in same if check.port in each.ports), None)


class _AliasEvidence(ClientEvidence):
    """Answers for an alias with what the clients of its pool address get."""

    def __init__(self, clock: Clock, clients: ClientEvidence) -> None:
        super().__init__(clock)
        self._clients = clients
        self.addresses: Mapping[str, str] = {}

    def watch(self) -> None:
        self._clients.watch()

    async def is_serving(
        self, address: str, protocol: str, ports: range, since_s: float, *, with_data: bool = False
    ) -> bool:
        """Only a handshake is sure to be this backend's. A UDP flow may have stayed with the other."""
        address = self.addresses.get(address, address)
        return protocol == "tcp" and await self._clients.is_serving(
            address, protocol, ports, since_s, with_data=with_data
        )

    async def has_replied(self, address: str, ports: range) -> bool:
        return await self._clients.has_replied(self.addresses.get(address, address), ports)

    async def of_tcp(self, address: str, cache_s: float = CACHE_S) -> tuple[float, Mapping[int, Activity]]:
        return await self._clients.of_tcp(self.addresses.get(address, address), cache_s)

    async def waiting(self, address: str, port: int, silent_s: float) -> Unanswered:
        return await self._clients.waiting(self.addresses.get(address, address), port, silent_s)


class BackendChecks:
    """Runs the checks of backends, which are known by a key, and calls `on_change(pool)` when a result changes.

    `has_clients` says whether the backend of a key gets the pool's clients through this gateway.
    """

    def __init__(
        self,
        clock: Clock,
        namespace: str | None,
        context: CheckContext,
        has_clients: Callable[[str], bool],
        on_change: Callable[[str], None],
    ) -> None:
        self._has_clients, self._on_change = has_clients, on_change
        self._backends: Mapping[str, Backend] = {}
        self._evidence = _AliasEvidence(clock, context.clients)
        own = CheckContext(
            self._evidence, context.limits, self._as_pool, errors=context.errors, protocols=context.protocols
        )
        self._services = ServiceChecks(clock, namespace, self._on_result, own)

    def configure(self, backends: Mapping[str, Backend], aliases: Aliases) -> None:
        self._backends, self._evidence.addresses = backends, aliases.addresses
        checks: dict[str, Check] = {f"{key}/{_PORTS}": each.ports for key, each in backends.items()}
        checks |= {f"{key}/{_HEALTH_CHECK}": x.health_check for key, x in backends.items() if x.health_check}
        self._services.configure(checks)

    def result(self, key: str) -> tuple[str, str]:
        """Return the worst result of a backend's checks, and its error."""
        backend = self._backends[key]
        result, error = worst_result(*map(self._services.result, self._names(key)))
        if check := backend.health_check:
            forward = next(x for x in backend.ports.forwards if x.address == check.address and check.port in x.ports)
            port = forward.translated(check.port)
            alias = format_ports(check.address, check.port, check.port)
            error = error.replace(alias, format_ports(forward.to, port, port))
        return result, error

    def basis(self, key: str) -> CheckBasis:
        return reduce(or_, map(self._services.basis, self._names(key)))

    async def close(self) -> None:
        await self._services.close()

    def _names(self, key: str) -> list[str]:
        return [f"{key}/{_PORTS}", *([f"{key}/{_HEALTH_CHECK}"] if self._backends[key].health_check else [])]

    def _as_pool(self, name: str) -> NodePool | None:
        if (backend := self._backends.get(key := name.rpartition("/")[0])) is None:
            return None
        return NodePool((), self._has_clients(key), 0, health_check=backend.health_check, forwards=backend.stated)

    def _on_result(self, name: str) -> None:
        if backend := self._backends.get(name.rpartition("/")[0]):
            self._on_change(backend.pool)
