"""Failover drill: on request, the gateway drops all tunnel traffic for a limited time, as if it had lost power."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from fsm.places import DesiredPlace
from fsm.records import Silence
from orchestrator.agents.controller import Duty
from orchestrator.agents.runtime import Shell
from orchestrator.store.port import Change
from orchestrator.store.records import decode

DRILL = "drill"
LONGEST_MS = 30_000
"""The longest drill that a gateway accepts from the leader."""


class Drill(Duty):
    """Runs failover drills, in which this gateway drops all tunnel traffic for a requested time.

    `devices` returns the tunnel interfaces. `silence` blocks them for a number of milliseconds, timed by the kernel.
    `speak` removes the block.
    """

    types = frozenset({DRILL})

    def __init__(
        self,
        shell: Shell,
        devices: Callable[[], Sequence[str]],
        silence: Callable[[Sequence[str], int], Awaitable[None]],
        speak: Callable[[], Awaitable[None]],
    ) -> None:
        self._shell, self._devices, self._block, self._unblock = shell, devices, silence, speak
        self._requests: asyncio.Queue[int] = asyncio.Queue()

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Queue the failover drill requested through etcd.

        The leader deletes the request right after writing it, so a restarted agent does not repeat the drill.
        """
        if change.value is None:
            return
        for_ms = decode(change.value, Silence, change.key).for_ms
        if not 0 < for_ms <= LONGEST_MS:
            raise ValueError(f"{change.key}: for_ms is {for_ms}; must be 1 to {LONGEST_MS}")
        self._requests.put_nowait(for_ms)

    async def run(self) -> None:
        while True:
            for_ms = await self._requests.get()
            with self._shell.problems.contained(DRILL):
                devices = self._devices()
                self._shell.log("drill started: dropping tunnel traffic", devices=devices, for_ms=for_ms)
                if devices:
                    await self._block(devices, for_ms)
                    await self._shell.clock.sleep(for_ms / 1000)
                    await self._unblock()
                self._shell.log("drill ended")
