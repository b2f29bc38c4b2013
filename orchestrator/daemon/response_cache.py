"""Caches an expensive response body for a second. Concurrent requests share one computation."""

import asyncio
from collections.abc import Awaitable, Callable

from fsm.ports import Clock

FRESH_S = 1.0
"""How long a cached body is served."""


class Fresh:
    """Caches the result of `make` for `FRESH_S` seconds."""

    def __init__(self, make: Callable[[], Awaitable[bytes]], clock: Clock) -> None:
        self._make, self._clock = make, clock
        self._text = b""
        self._made_s: float | None = None
        self._making: asyncio.Task[None] | None = None

    async def text(self) -> bytes:
        """Return the cached response body, rebuilding it once it is `FRESH_S` old. Propagates errors from `make`."""
        if self._making is None and (self._made_s is None or self._clock.now() - self._made_s >= FRESH_S):
            self._making = asyncio.create_task(self._renew(), name="cached response")
        if self._making is not None:
            await asyncio.shield(self._making)  # one cancelled request must not cancel it for the others
        return self._text

    async def _renew(self) -> None:
        try:
            self._text = await self._make()
            self._made_s = self._clock.now()
        finally:
            self._making = None
