"""Hypervisor pauses. One that outlasts BFD's detection time looks like a dead gateway, and rightly moves the pool."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bgplb_lab.errors import LabError
from bgplb_lab.lab import LogFn
from bgplb_lab.topology import Profile

MAX_ATTEMPTS = 8


def stolen_ms() -> int:
    """Return the CPU time that a hypervisor has withheld from this machine since boot."""
    return int(Path("/proc/stat").read_text().split()[8]) * 1000 // os.sysconf("SC_CLK_TCK")


@dataclass
class PauseRetrier:
    """Repeats and counts benchmark runs with the profile `lan` that fail while the hypervisor withholds CPU time."""

    profile: Profile
    say: LogFn
    count: int = 0

    def run[T](self, attempt: Callable[[], T]) -> T:
        """Return the result of `attempt`. Its LabError propagates unless a pause may explain it."""
        for _ in range(MAX_ATTEMPTS - 1 if self.profile is Profile.LAN else 0):
            before_ms = stolen_ms()
            try:
                return attempt()
            except LabError as error:
                if (paused_ms := stolen_ms() - before_ms) < self.profile.detection_ms:
                    raise
                self.count += 1
                self.say(f"repeating a run in which the hypervisor withheld {paused_ms} ms of CPU time: {error}")
        return attempt()
