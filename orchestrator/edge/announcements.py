"""Follows the pool prefixes that gateways announce or withdraw over BGP, and batches the edge's reports about them.

When a BGP session fails, its routes are withdrawn one by one. A report for each would slow down the failover.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from birdctl import names
from birdctl.commands import Bird
from birdctl.errors import BirdError, BirdRefused
from birdctl.replies import Code
from dataplane.model import canonical
from fsm.fence import AcceptedCommand
from fsm.ports import Clock
from orchestrator.edge import state as edge_state

BATCH_WINDOW_S = 0.05
"""Route changes within this window are reported together."""


def announcers(prefixes: Iterable[str], announcers_of: Callable[[str], Collection[str]]) -> tuple[str, ...]:
    """Return the gateways that announce any of `prefixes`, or none if one of the prefixes is not announced."""
    per_prefix = [announcers_of(prefix) for prefix in prefixes]
    return tuple(sorted(set[str]().union(*per_prefix))) if all(per_prefix) else ()


class AnnouncementBatcher:
    """Collects the pools whose BGP announcements changed and passes them to `report` in batches.

    `pools` returns each pool's current routing command. Reports are deferred while `is_busy` returns True.
    """

    def __init__(
        self,
        clock: Clock,
        pools: Callable[[], Mapping[str, AcceptedCommand]],
        is_busy: Callable[[], bool],
        report: Callable[[Collection[str]], None],
    ) -> None:
        self._clock, self._pools, self._is_busy, self._report = clock, pools, is_busy, report
        self._prefixes: set[str] = set()
        self._wake = asyncio.Event()
        self._by_prefix: tuple[object, dict[str, list[str]]] = (None, {})

    def on_change(self, prefix: str) -> None:
        """Queue a report for each pool that has `prefix`, whose BGP route changed. Called by the netlink reader."""
        self._prefixes.add(prefix)
        self._wake.set()

    async def run(self) -> None:
        """Report the pools whose BGP announcements changed, in batches, until cancelled.

        A batch waits for running failovers, which a thousand reports would slow down.
        """
        while True:
            await self._wake.wait()
            await self._clock.sleep(BATCH_WINDOW_S)
            while self._is_busy():
                await self._clock.sleep(BATCH_WINDOW_S)
            self._wake.clear()
            prefixes, self._prefixes, pools = self._prefixes, set(), self._pools()
            if self._by_prefix[0] is not pools:
                self._by_prefix = (pools, edge_state.by_prefix(pools))
            if names := {name for prefix in prefixes for name in self._by_prefix[1].get(prefix, ())}:
                self._report(names)


POLL_S = 0.2
PAUSE_FACTOR, MAX_PAUSE_S = 4, 2.0
"""The pause after a slow poll, as a multiple of its duration and at most."""


@dataclass(slots=True)
class _Learned:
    prefixes: frozenset[str] = frozenset()
    counters: tuple[str, ...] | None = None
    """BIRD's import counters from before `prefixes` was read; None if it must be read again."""


class RoutePoller:
    """Polls the edge's BIRD for the gateways' announcements when there are too many for the signal table.

    Keeps the prefixes that each followed gateway announces, and passes each one that changed to `on_change`.

    While BIRD does not respond, the last known announcements stay, as they would in the signal table. `on_error` gets
    each poll's error, or "" without one.

    Announcements only confirm a move, so they can wait. A session's routes are listed only after its counters have
    changed.
    """

    def __init__(
        self,
        bird: Bird,
        clock: Clock,
        is_busy: Callable[[], bool],
        on_change: Callable[[str], None],
        on_error: Callable[[str], None],
    ) -> None:
        self._bird, self._clock, self._is_busy = bird, clock, is_busy
        self._on_change, self._on_error = on_change, on_error
        self._learned: dict[str, _Learned] = {}
        self._enabled = asyncio.Event()

    def set_gateways(self, gateways: Iterable[str]) -> None:
        """Set the gateways to poll. With none, BIRD is left alone."""
        before, self._learned = self._learned, {name: self._learned.get(name) or _Learned() for name in gateways}
        for name in before.keys() - self._learned.keys():
            self._replace(before[name], frozenset())
        if self._learned:
            self._enabled.set()
        else:
            self._enabled.clear()
            self._on_error("")

    def session_changed(self, gateway: str) -> None:
        """Read the gateway's routes again whatever its counters say, since a new session starts them from zero."""
        if (learned := self._learned.get(gateway)) is not None:
            learned.counters = None

    def announcers(self, prefix: str) -> list[str]:
        """Return the gateways that announced `prefix` at the last poll."""
        return [name for name, learned in self._learned.items() if prefix in learned.prefixes]

    async def run(self) -> None:
        """Poll until cancelled, but not while `is_busy` returns True."""
        while True:
            await self._enabled.wait()
            began_s = self._clock.now()
            if not self._is_busy():
                await self.poll()
            await self._clock.sleep(min(max(POLL_S, PAUSE_FACTOR * (self._clock.now() - began_s)), MAX_PAUSE_S))

    async def poll(self) -> None:
        """Read the routes of each session whose counters have changed."""
        failure = ""
        for gateway, learned in tuple(self._learned.items()):
            try:
                await self._read(names.session_protocol(gateway), learned)
            except BirdError as error:
                new_gateway = isinstance(error, BirdRefused) and error.code == Code.NO_PROTOCOL_MATCHES
                if not new_gateway:
                    failure = failure or f"cannot read the announcements of {gateway}: {error}"
        self._on_error(failure if self._learned else "")

    async def _read(self, protocol: str, learned: _Learned) -> None:
        counters = await self._bird.import_counters(protocol)
        if counters != learned.counters:
            prefixes = await self._bird.prefixes(protocol) if counters else ()
            learned.counters = counters
            self._replace(learned, frozenset(canonical(prefix)[0] for prefix in prefixes))

    def _replace(self, learned: _Learned, prefixes: frozenset[str]) -> None:
        changed, learned.prefixes = learned.prefixes ^ prefixes, prefixes
        for prefix in changed:
            self._on_change(prefix)
