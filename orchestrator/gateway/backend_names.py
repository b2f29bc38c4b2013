"""Resolves the host names in a gateway's forwards, on owner and standby alike.

The system's resolver is asked every few seconds, so /etc/hosts, search domains and nsswitch.conf apply. It tells no
TTL, and none is needed: the caches that it asks obey it.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_address, ip_network
from math import inf

from dataplane.probe.responder import ProbeNamespace
from dataplane.wireguard.resolver import addresses_of, is_not_found
from fsm.hold_down import HoldDown
from fsm.overlap import intersects, span
from fsm.problems import WarningKind
from fsm.records import NodePool
from fsm.records.backends import (
    MAX_ALTERNATIVES,
    MAX_REPORTED_NAMES,
    NameAnswer,
    NameKey,
    NameProblem,
    is_unicast,
    named_targets,
)
from fsm.records.forwarding import Forward
from fsm.records.host import HostWarning
from fsm.targets import Target, permits
from fsm.text import name_list
from orchestrator.agent.controller import Controller
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.state import NodeState
from orchestrator.tasks.periodic import Periodic

TICK_S, TICKS_PER_LOOKUP = 1.5, 3
"""A name is looked up at each tick while its check fails, and while its address is changing."""
OVERDUE_S = 6.0
"""Allows for one lost query, which the resolver repeats after 5 s. A later answer is still used."""
TIMED_OUT_S = 1.0
"""The resolver has one error for timeouts and for failures that a server reports. Only the time tells them apart."""
_TIMED_OUT, _FAILED = "no name server answers", "the name server reports a failure, or is not running"


class BackendNames(Controller):
    """Looks up each name in a task of its own, and saves the addresses with the gateway's state."""

    def __init__(self, config: NodeAgentConfig, pools: GatewayPoolController) -> None:
        self._pools, self._runtime, self._clock = pools, pools.runtime, pools.runtime.clock
        self._targets = tuple(map(Target.parse, config.allowed_targets))
        self._trackers: dict[NameKey, NameTracker] = {}
        self._tasks: dict[NameKey, asyncio.Task[None]] = {}
        self._forwards: Mapping[str, tuple[Forward, ...]] = {}
        """By pool, those to install."""
        self._users: Mapping[NameKey, Mapping[str, Sequence[Forward]]] = {}
        """For each name, by pool, the forwards that lead to it."""
        self._state: NodeState | None = None
        """The state from which those two were derived."""
        self._guard: tuple[object, AddressGuard] | None = None

    def forwards_of(self, name: str, pool: NodePool) -> tuple[Forward, ...]:
        """Return a pool's forwards, or its previous ones until the first lookups of its new names have ended.

        A port without a rule would lose its connections.
        """
        self._sync()
        return self._forwards.get(name, pool.forwards)

    def resolved(self, forward: Forward) -> Forward:
        """Return the forward with an address in place of its name, if there is one."""
        tracker = self._trackers.get((forward.to, forward.version))
        return replace(forward, to=tracker.answer.address) if tracker and tracker.answer.address else forward

    @property
    def warnings(self) -> tuple[HostWarning, ...]:
        """One for all names whose last address outlives a DNS outage."""
        answers = (self._trackers[key].answer for key in sorted(self._trackers))
        if not (kept := [each for each in answers if each.address and each.problem == NameProblem.NO_ANSWER]):
            return ()
        addresses = name_list(f"{each.address} for {each.name}" for each in kept)
        return (WarningKind.RESOLVER.report(error=kept[0].detail, addresses=addresses, name=kept[0].name),)

    async def prepare(self) -> None:
        self._sync()

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _sync(self) -> None:
        """Start and stop lookups to match the gateway's state."""
        if (state := self._pools.state) is self._state:
            return
        stated = {name: pool.forwards for name, pool in state.pools.items() if pool.forwards}
        users: dict[NameKey, dict[str, Sequence[Forward]]] = {}
        for pool, forwards in list(stated.items()):
            named = named_targets(forwards)
            for key in named.keys() - self._trackers.keys():
                self._trackers[key] = NameTracker(key, state.name_addresses.get(_saved_key(key), ""))
                self._tasks[key] = asyncio.create_task(self._follow(key), name=f"resolve {key[0]}")
            if pool in self._forwards and any(self._trackers[key].is_awaited for key in named):
                stated[pool] = self._forwards[pool]
                named = named_targets(stated[pool]) | named
            for key, found in named.items():
                users.setdefault(key, {})[pool] = found
        for key in self._trackers.keys() - users.keys():
            del self._trackers[key]
            self._tasks.pop(key).cancel()
            self._runtime.problems.clear(f"name {_saved_key(key)}")
        self._forwards, self._users = stated, users
        for (_, version), tracker in self._trackers.items():
            if tracker.answer.address and (reason := self._address_guard().refusal(tracker.answer.address, version)):
                tracker.give_up(reason)
        self._publish()
        self._state = self._pools.state

    def _address_guard(self) -> AddressGuard:
        state, servers = self._pools.state, self._pools.tunnels.resolved_addresses()
        if self._guard is None or self._guard[0] != (state.base, state.pools, servers):
            self._guard = (state.base, state.pools, servers), AddressGuard(state, servers)
        return self._guard[1]

    def _publish(self) -> None:
        """Save the addresses, and report the answers."""
        answers = {key: each.answer for key, each in sorted(self._trackers.items()) if not each.is_awaited}
        addresses = {_saved_key(key): each.address for key, each in answers.items() if each.address}
        if addresses != self._pools.state.name_addresses:
            self._pools.persisted.save_async(replace(self._pools.state, name_addresses=addresses))
        by_pool: dict[str, list[NameAnswer]] = {}
        for answer in sorted(answers.values(), key=lambda each: not each.problem):
            for pool in self._users[answer.key]:
                by_pool.setdefault(pool, []).append(answer)
        self._pools.reports.on_names_resolved({pool: tuple(x[:MAX_REPORTED_NAMES]) for pool, x in by_pool.items()})

    async def _follow(self, key: NameKey) -> None:
        tracker, ticks = self._trackers[key], Periodic(self._clock, TICK_S)
        while True:
            with self._runtime.problems.capture(f"name {_saved_key(key)}"):
                await self._attempt(key, tracker)
            for _ in range(TICKS_PER_LOOKUP):
                await ticks.wait()
                is_changing = tracker.is_in_doubt or tracker.answer.is_new
                if is_changing or any(map(self._pools.reports.has_failed_lately, self._users[key])):
                    break

    async def _attempt(self, key: NameKey, tracker: NameTracker) -> None:
        """Look a name up once. The resolver cannot be interrupted, so a name never has a second lookup under way."""
        began_s, lookup = self._clock.now(), asyncio.ensure_future(addresses_of(*key))
        try:
            while not (await asyncio.wait([lookup], timeout=OVERDUE_S))[0]:
                self._update(tracker, partial(tracker.on_failure, NameProblem.NO_ANSWER, _TIMED_OUT))
        finally:
            lookup.cancel()
        try:
            addresses = lookup.result()
        except (OSError, ValueError, RuntimeError) as error:  # the last one means that no thread could be started
            if not is_not_found(error):
                detail = _TIMED_OUT if self._clock.now() - began_s >= TIMED_OUT_S else _FAILED
                self._update(tracker, partial(tracker.on_failure, NameProblem.NO_ANSWER, detail))
                return
            addresses = []
        if addresses:
            self._update(tracker, partial(tracker.on_addresses, addresses, partial(self._refusal, key)))
        else:
            detail = f"the name does not exist, or has no IPv{key[1]} address"
            self._update(tracker, partial(tracker.on_failure, NameProblem.NOT_FOUND, detail))

    def _refusal(self, key: NameKey, address: str) -> str:
        forwards = [each for found in self._users[key].values() for each in found]
        own = {self._pools.lan.address, *self._pools.lan.own_addresses()}
        refusal = self._address_guard().refusal(address, key[1])
        return refusal or target_refusal(address, forwards, self._targets, own)

    def _update(self, tracker: NameTracker, event: Callable[[float], None]) -> None:
        """Give the tracker an event, which takes the time, and act on what has changed."""
        before, was_awaited = tracker.answer, tracker.is_awaited
        event(self._runtime.observed_clock.now())
        if (answer := tracker.answer) == before:
            return
        self._publish()
        if (answer.address, answer.detail) != (before.address, before.detail):
            self._runtime.log("name looked up", name=answer.name, address=answer.address, error=answer.detail)
        if was_awaited or answer.address != before.address:
            self._state = None
            self._runtime.wake.set()


def _saved_key(key: NameKey) -> str:
    return f"{key[0]}/{key[1]}"


METADATA = ("169.254.169.254", "100.100.100.200", "168.63.129.16", "192.0.0.192", "fd00:ec2::/32", "fd20:ce::254")
"""Where cloud providers serve a host's credentials."""
_TUNNELS_LENGTH = {4: 24, 6: 64}
"""The size of the prefix that holds all tunnels of one gateway."""
_PROBES_LENGTH = 48
"""The same for the IPv6 addresses of its probes and checks. Those of IPv4 are link-local."""
_SITE_LENGTH = {4: 24, 6: 48}
"""A public address is the site's if it shares a prefix of this size with one of the gateway."""


class AddressGuard:
    """Refuses what cannot be a backend of a gateway in `state`. `servers` are the addresses of the edges' names.

    Whoever controls a DNS answer must get no further than an operator who types an address.
    """

    def __init__(self, state: NodeState, servers: Iterable[str]) -> None:
        self._reserved = [(span(prefix), what) for prefix, what in _reserved(state, servers)]

    def refusal(self, address: str, version: int) -> str:
        """Return what keeps `address` from being a backend, such as "a loopback address", or ""."""
        try:
            parsed = ip_address(address)
        except ValueError:
            return "no IP address"
        if parsed.is_loopback:
            return "a loopback address, perhaps from /etc/hosts"
        own = span(address.partition("%")[0])
        if what := next((what for prefix, what in self._reserved if intersects(prefix, own)), ""):
            return what
        if not is_unicast(address) or parsed.is_reserved or address.startswith("0."):
            return "a link-local address" if parsed.is_link_local else "no unicast address of a host"
        return "" if parsed.version == version else f"no IPv{version} address"


def _reserved(state: NodeState, servers: Iterable[str]) -> Iterator[tuple[str, str]]:
    yield from ((each, "a cloud's metadata service") for each in METADATA)
    yield from ((each, "a server's public address") for each in servers)
    probes = ip_network((ProbeNamespace().with_ipv6().inside_address(6), _PROBES_LENGTH), strict=False)
    yield str(probes), "an address of the probes"
    for tunnel in state.base.tunnels:
        if _is_address(tunnel.endpoint):
            yield tunnel.endpoint, "a server's public address"
        for each in filter(None, (tunnel.gateway_ipv4, tunnel.gateway_ipv6, tunnel.probe_ipv4, tunnel.probe_ipv6)):
            length = _TUNNELS_LENGTH[ip_address(each).version]
            yield str(ip_network((each, length), strict=False)), "an address of the tunnels"
    for name, pool in state.pools.items():
        yield from ((each, f"an address of the pool {name}") for each in pool.prefixes)
        yield from ((each, "a server's public address") for each in filter(_is_address, pool.public_addresses))
        yield from ((each, f"a session address of {name}") for each in filter(_is_address, pool.floating_addresses))


def _is_address(text: str) -> bool:
    try:
        return "%" not in str(ip_address(text))
    except ValueError:
        return False


def target_refusal(address: str, forwards: Sequence[Forward], targets: Sequence[Target], own: Collection[str]) -> str:
    """Return why the `forwards` of a name must not go to `address`, or "".

    `targets` are the gateway's allowed targets, and `own` its addresses. One allowed forward is enough, because the
    tunnel filter drops and reports the others.
    """
    if targets:
        is_allowed = any(permits(targets, replace(each, to=address), address in own) for each in forwards)
        return "" if is_allowed else "not among the gateway's allowed targets"
    # A resolver that lacks a local name passes the question on, and may get a wildcard's address, or our server's.
    parsed = ip_address(address)
    site = span(str(ip_network((address, _SITE_LENGTH[parsed.version]), strict=False)))
    is_outside = parsed.is_global and not any(intersects(site, span(each)) for each in filter(_is_address, own))
    return "a public address outside the gateway's networks, which only --allow-target admits" if is_outside else ""


REPORT_AFTER_S = 8.0
"""While there is an address, lookups must fail for this long to be reported. A DNS server's restart takes less."""
NEW_FOR_S = 6.0
"""By then, every gateway whose DNS has the same answer has changed too."""


class NameTracker:
    """Turns the lookups of one host name into the address that a gateway forwards to. No I/O.

    Keeps an address for as long as the name has it, and through failed lookups. `saved` is from an earlier run.
    """

    def __init__(self, key: NameKey, saved: str) -> None:
        self.answer = NameAnswer(*key, saved)
        self.is_in_doubt = False
        """The last answer lacked the address in use, and the next one decides."""
        self._has_answered = False
        self._failing = HoldDown[None]()
        self._changed_s = -inf

    @property
    def is_awaited(self) -> bool:
        """Whether there is no address, and no lookup has failed yet."""
        return not (self.answer.address or self.answer.problem)

    def on_addresses(self, addresses: Collection[str], refusal: Callable[[str], str], now_s: float) -> None:
        """Take a lookup's result. `refusal` returns why an address must not be used, or "".

        An address is left after two answers without it, since a server may hand out only some of a name's addresses.
        """
        refused = {each: reason for each in addresses if (reason := refusal(each))}
        if not (usable := sorted(set(addresses) - set(refused), key=_preference)):
            self.on_failure(NameProblem.REFUSED, _refusal_text(*min(refused.items())), now_s)
            return
        address = self.answer.address
        self.is_in_doubt = bool(address) and address not in usable and self._has_answered and not self.is_in_doubt
        self._has_answered = True
        self._failing.clear()
        if not self.is_in_doubt:
            if address not in usable:
                address, self._changed_s = usable[0], now_s if address else -inf
            alternatives = tuple(each for each in usable if each != address)[:MAX_ALTERNATIVES]
            self.answer = NameAnswer(*self.answer.key, address, alternatives)
        self._age(now_s)

    def on_failure(self, problem: NameProblem, detail: str, now_s: float) -> None:
        """Take a lookup that gave no usable address. A DNS outage does not hide what the last answer said."""
        self.is_in_doubt = False
        is_reported = self._failing.observe(None, True, now_s, REPORT_AFTER_S) or not self.answer.address
        if is_reported and (problem != NameProblem.NO_ANSWER or self.answer.problem in ("", problem)):
            self.answer = replace(self.answer, problem=str(problem), detail=detail)
        self._age(now_s)

    def _age(self, now_s: float) -> None:
        self.answer = replace(self.answer, is_new=bool(self.answer.address) and now_s - self._changed_s < NEW_FOR_S)

    def give_up(self, reason: str) -> None:
        """Stop using the address, which has become one that no backend can have."""
        detail = _refusal_text(self.answer.address, reason)
        self.answer = NameAnswer(*self.answer.key, problem=str(NameProblem.REFUSED), detail=detail)


def _refusal_text(address: str, reason: str) -> str:
    return f"the answer {address} is refused, as it is {reason}"


def _preference(address: str) -> tuple[bool, int]:
    """All gateways choose alike. A private address comes first, because a provider may change the public prefix."""
    parsed = ip_address(address)
    return (not address.startswith("fd") if parsed.version == 6 else parsed.is_global), int(parsed)
