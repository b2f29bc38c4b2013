"""One-shot timers for probe intervals and reply deadlines."""

import asyncio
from collections.abc import Callable

from fsm.ports import Clock

_TICK_S = 0.001
"""Added to each delay: uvloop's timers can fire up to a millisecond early, which would waste a wake-up."""


class Timer:
    """Calls `on_due` from the event loop at each scheduled time, never early and up to 2 ms late.

    The callback must not block or raise.
    """

    def __init__(self, clock: Clock, on_due: Callable[[], None]) -> None:
        self._clock = clock
        self._on_due = on_due
        self._timers: dict[float, asyncio.TimerHandle] = {}

    def schedule(self, at_s: float) -> None:
        """Schedule a call at clock time `at_s`, in addition to those already scheduled."""
        if at_s not in self._timers:
            left_s = max(at_s - self._clock.now(), 0.0) + _TICK_S
            self._timers[at_s] = asyncio.get_running_loop().call_later(left_s, self._fire, at_s)

    def _fire(self, at_s: float) -> None:
        del self._timers[at_s]
        if self._clock.now() < at_s:
            self.schedule(at_s)
        else:
            self._on_due()

    def cancel(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
