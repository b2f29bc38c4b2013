"""Chooses between the primary backend and the backup of each pool that has one, on owner and standby gateways."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import reduce
from ipaddress import ip_network
from itertools import count
from operator import or_
from zlib import crc32

from dataplane.nft.clients import Activity
from dataplane.probe.timer import Timer
from fsm.backend.core import Choice, Evidence
from fsm.backend.table import Draft
from fsm.health.service import worst_result
from fsm.ports import Clock
from fsm.records import HealthCheck, NodePool
from fsm.records.backends import BackendReport, BackendState
from fsm.records.forwarding import CHECK_INTERVAL_S, EVERY_PORT, FIRST_PORT, Forward, format_ports
from fsm.records.reports import CheckBasis
from fsm.types import Probe
from orchestrator.gateway.backend_choice import choice_key
from orchestrator.gateway.client_evidence import CACHE_S, ClientEvidence, Unanswered
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.service_checks import Check, CheckContext, ForwardCheck, ServiceChecks

TICK_S = 0.5
"""How often the timers are read in the states that time can end."""


class Backends:
    """Runs the state machines of `fsm.backend`. A choice takes effect by way of `NodeState.on_backup`.

    A reconcile pass calls `plan`, installs the rules of `aliased`, and then calls `start_checks`.
    """

    def __init__(self, pools: GatewayPoolController, namespace: str | None) -> None:
        self._pools, self._runtime = pools, pools.runtime
        clock = self._runtime.clock
        self._checks = BackendChecks(clock, namespace, pools.check_context, self._has_clients, self._update)
        self._timer = Timer(clock, self.update_all)
        self._choices: dict[str, tuple[str, Choice]] = {}
        """By pool, each with its `choice_key`."""
        self._planned: dict[str, Backend] = {}
        self._keys: dict[str, str] = {}
        self._aliases = Aliases()
        self._planned_on_backup: Collection[str] = ()
        self._installed_on_backup: Collection[str] = ()
        self._failing: set[str] = set()
        """The keys of the backends that fail their checks."""

    def plan(
        self,
        pools: Mapping[str, NodePool],
        on_backup: Collection[str],
        resolve: Callable[[tuple[Forward, ...]], ForwardCheck],
    ) -> None:
        self._planned, self._keys, self._aliases, self._planned_on_backup = {}, {}, Aliases(), on_backup
        for name, pool in pools.items():
            if forwards := [each for each in pool.forwards if each.backup_port]:
                self._keys[name] = choice_key(name, pool)
                for is_backup, lead in ((False, Forward.to_primary), (True, Forward.to_backup)):
                    key = _key(name, on_backup=is_backup)
                    self._planned[key] = self._aliases.backend(
                        key, name, map(lead, forwards), pool.health_check, resolve
                    )

    @property
    def aliased(self) -> list[ForwardCheck]:
        """The forwards through which the backends are checked."""
        return [each.ports for each in self._planned.values()]

    def stated(self) -> Iterator[Forward]:
        return (forward for each in self._planned.values() for forward in each.stated)

    def pool_address(self, alias: str) -> str:
        """Return the address that `alias` stands for, or "" if it is no alias."""
        return self._aliases.addresses.get(alias, "")

    def other_works(self, pool: str) -> bool:
        """Return whether the backend that the last `plan` does not use is not known to fail."""
        return _key(pool, on_backup=self._keys[pool] not in self._planned_on_backup) not in self._failing

    def start_checks(self) -> None:
        for name in self._choices.keys() - self._keys.keys():
            self._pools.reports.on_backend_chosen(name, None)
        known, saved = dict(self._choices.values()), self._pools.state.on_backup
        self._choices = {}  # `configure` reports results of backends that it has yet to add
        self._checks.configure(self._planned, self._aliases)
        self._installed_on_backup = self._planned_on_backup
        self._failing &= self._planned.keys()
        for name, key in self._keys.items():
            initial = BackendState.BACKUP if key in saved else BackendState.PRIMARY
            self._choices[name] = key, known.get(key) or Choice(Draft(initial))
        self.update_all()
        self._save()

    def update_all(self) -> None:
        for name in self._choices:
            self._update(name)

    async def close(self) -> None:
        self._choices = {}
        self._timer.cancel()
        await self._checks.close()

    def _update(self, name: str) -> None:
        if name not in self._choices or (pool := self._pools.check_context.pool(name)) is None:
            return
        choice, primary_key = self._choices[name][1], _key(name, on_backup=False)
        primary, backup = self._read(primary_key), self._read(_key(name, on_backup=True))
        basis = self._checks.basis(primary_key)
        if self._is_untried(name, primary[0]) and basis.application and not choice.on_backup:
            primary = Probe.DOUBTFUL, primary[1]  # its clients may get what they always did
        advice = pool.backend_advice if self._pools.has_lease() else ""
        evidence = Evidence(primary[0], backup[0], advice, pool.announce)
        for event, source, dest in choice.update(evidence, self._runtime.observed_clock.now()):
            fields = {"from": str(source), "to": str(dest), "trigger": str(event), "error": primary[1] or backup[1]}
            self._runtime.log("backend chosen", pool=name, **fields)
            self._save()
        state = str(choice.draft.state)
        is_incomparable = bool(basis.backed_off) or basis.unsettled or basis.shared
        # Until a switch is in the kernel, clients and the pool's own checks still get the other backend.
        is_installed = choice.on_backup == (self._choices[name][0] in self._installed_on_backup)
        shown = state if is_installed else str(BackendState.PRIMARY if choice.on_backup else BackendState.BACKUP)
        report = BackendReport(shown, *primary, *backup, choice.draft.hold_down_s, is_incomparable)
        self._pools.reports.on_backend_chosen(name, report)
        if state not in (BackendState.PRIMARY, BackendState.BACKUP):
            self._timer.schedule((self._runtime.clock.now() // TICK_S + 1) * TICK_S)

    def _is_untried(self, name: str, result: str) -> bool:
        """Return whether the pool is in `NodeState.untried_primaries`, which it leaves once its primary passes."""
        key, untried = self._choices[name][0], self._pools.state.untried_primaries or ()
        if key in untried and result == Probe.PASSING:
            untried = tuple(each for each in untried if each != key)
            self._pools.persisted.save_async(replace(self._pools.state, untried_primaries=untried))
        return key in untried

    def _read(self, key: str) -> tuple[str, str]:
        """Return a backend's result and error. If it has begun to fail, a pass takes its flows away."""
        result = self._checks.result(key)
        if (result[0] == Probe.FAILING) != (key in self._failing):
            self._failing ^= {key}
            self._runtime.wake.set()
        return result

    def _save(self) -> None:
        keys = tuple(sorted(key for key, choice in self._choices.values() if choice.on_backup))
        if keys != self._pools.state.on_backup:
            self._pools.persisted.save_async(replace(self._pools.state, on_backup=keys))
            self._runtime.wake.set()

    def _has_clients(self, key: str) -> bool:
        name = key.rpartition("/")[0]
        if name not in self._choices or (pool := self._pools.check_context.pool(name)) is None:
            return False
        return pool.announce and key == _key(name, on_backup=self._choices[name][1].on_backup)


def _key(pool: str, *, on_backup: bool) -> str:
    return f"{pool}/{'backup' if on_backup else 'primary'}"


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

    The pool's own checks use the pool address, and so test only the backend in use. These use an alias of that address
    for each backend, which has forwarding rules like the pool's.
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
