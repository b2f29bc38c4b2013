"""Resolves the host names in a gateway's forwards, on owner and standby alike.

The system's resolver is asked every few seconds, so /etc/hosts, search domains and nsswitch.conf apply. It tells no
TTL, and none is needed: the caches that it asks obey it.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from dataplane.wireguard.resolver import addresses_of, is_not_found
from fsm.problems import WarningKind
from fsm.records import NodePool
from fsm.records.backends import MAX_REPORTED_NAMES, NameAnswer, NameKey, NameProblem, named_targets
from fsm.records.forwarding import Forward
from fsm.records.host import HostWarning
from fsm.targets import Target
from fsm.text import name_list
from orchestrator.agent.controller import Controller
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.name_guards import AddressGuard, target_refusal
from orchestrator.gateway.name_tracker import NameTracker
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
