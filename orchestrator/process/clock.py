"""System clocks: monotonic time for timers, and wall time for display."""

import os
import time
from datetime import UTC, datetime
from pathlib import Path
lazy import asyncio

_TICK_S = 0.001
"""uvloop's timers count milliseconds, and may be early by as much."""
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""Only clients run on other systems than Linux."""


class BootClock:
    """A monotonic clock that reads CLOCK_BOOTTIME and sleeps on the asyncio event loop."""

    started_s = time.clock_gettime(_CLOCK)
    """When this process started. Its periodic jobs are aligned to that."""

    def now(self) -> float:
        """Return the seconds since boot, including time spent suspended."""
        return time.clock_gettime(_CLOCK)

    async def sleep(self, seconds: float) -> None:
        """Sleep for at least `seconds`, and up to two milliseconds more."""
        deadline_s = self.now() + seconds
        await asyncio.sleep(seconds + _TICK_S if seconds > 0 else 0)
        while (left_s := deadline_s - self.now()) > 0:  # noqa: ASYNC110 - there is nothing to wait for but time
            await asyncio.sleep(left_s + _TICK_S)


def wall_ms() -> int:
    """Unix time in milliseconds, for records that people read, never for a decision."""
    return time.time_ns() // 1_000_000


def boot_id() -> str:
    """Return the ID of this boot of the host, from the systemd unit or the kernel; empty if neither gives it."""
    if given := os.environ.get("BGPLB_BOOT_ID"):
        return given
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip().replace("-", "")
    except OSError:
        return ""


def iso(wall_ms: int) -> str | None:
    """Format Unix milliseconds as RFC 3339 in UTC. Returns None for 0, which means unset."""
    if not wall_ms:
        return None
    return datetime.fromtimestamp(wall_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
