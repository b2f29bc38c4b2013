"""Interfaces for code that must run both in real time and in the simulator's virtual time."""

from typing import Protocol


class Clock(Protocol):
    """A monotonic clock: CLOCK_BOOTTIME in production, virtual time in the simulator.

    Timestamps from different hosts are never compared.
    """

    def now(self) -> float:
        """Seconds since an arbitrary origin, including time that the host was suspended."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait for that many seconds of this clock."""
        ...
