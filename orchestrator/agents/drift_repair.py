"""Restores kernel state as soon as another program removes it, with backoff if the removals continue."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol

from dataplane.errors import KernelRefused
from dataplane.rtnetlink.removals import Removal
from fsm.ports import Clock
from orchestrator.agents.problems import Problems
from orchestrator.store.tasks import wait_for_event

WHERE = "removals"
"""The key under which this module reports its problem."""
STORM_S = 0.005
"""Debounce time before a repair: one `ip rule flush` may cause a thousand removal events."""
LONGEST_STORM_S = 0.08
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.02, 10.0
"""Range of the pause between repairs. Some removals are our own, and a persistent remover must not use all our CPU."""
AGAIN_AND_AGAIN = 10
"""After this many repairs in a row, the other program is reported and the pause starts doubling."""
DOUBLED_AT_MOST = 10
CALM_S = 30.0
"""Time without a removal after which the backoff and the problem are cleared."""


class Source(Protocol):
    """Reports removals of bgplb's kernel state, such as routes. See `dataplane.rtnetlink.removals.Removals`."""

    def start(self, on_removal: Callable[[Removal], None]) -> None:
        """Start calling `on_removal` whenever one of bgplb's kernel objects is removed."""

    def close(self) -> None:
        """Stop reporting removals of kernel objects."""


class Upkeep:
    """The drift repair loop. `put_back` restores missing kernel state and returns whether anything was missing."""

    def __init__(
        self, source: Source, put_back: Callable[[], Awaitable[bool]], clock: Clock, problems: Problems,
        log: Callable[..., None],
    ) -> None:  # fmt: skip
        self._source, self._restore, self._clock, self._problems, self._log = source, put_back, clock, problems, log
        self._removed = asyncio.Event()
        self._removal = Removal("")
        """The most recent removal event."""
        self._count = 0
        """Number of repairs in a row."""
        self._last_s = -FIRST_PAUSE_S

    async def run(self) -> None:
        """Restore kernel state after each removal event, until cancelled.

        If the kernel refuses the event subscription, report that and leave repairs to the periodic reconcile pass.
        """
        try:
            self._source.start(self._on_removal)
            while True:
                await self._wait_for_removal()
                removal = self._removal
                self._removed.clear()
                missing = await self._restore()
                self._last_s = self._clock.now()
                if missing:
                    self._record_repair(removal)
        except KernelRefused as error:
            self._problems.set(WHERE, error)
        finally:
            self._source.close()

    def _on_removal(self, removal: Removal) -> None:
        self._removal = removal
        self._removed.set()

    async def _wait_for_removal(self) -> None:
        """Wait until a kernel object is removed, the backoff pause has passed and the burst of removals has ended."""
        if not await wait_for_event(self._removed, CALM_S if self._count else None):
            self._count = 0
            self._problems.clear(WHERE)
            await self._removed.wait()
        pause_s = min(FIRST_PAUSE_S * 2 ** min(max(self._count - AGAIN_AND_AGAIN, 0), DOUBLED_AT_MOST), LONGEST_PAUSE_S)
        await self._clock.sleep(max(self._last_s + pause_s - self._clock.now(), 0.0))
        end_s = self._clock.now() + LONGEST_STORM_S
        while self._removed.is_set() and self._clock.now() < end_s:
            self._removed.clear()
            await self._clock.sleep(STORM_S)

    def _record_repair(self, removal: Removal) -> None:
        self._count += 1
        by = removal.by or "a process that has exited"
        self._log("kernel state restored", what=removal.what, taken_by=by)
        if self._count >= AGAIN_AND_AGAIN:
            text = f"{removal.what} of bgplb is removed repeatedly, last by {by}: configure that program to keep it"
            self._problems.set(WHERE, text)
