"""Keeps an agent's state in memory and writes it to disk in the background.

A dedicated thread writes, so a failover never waits for the disk. A full, read-only or broken disk does not stop the
agent: a restart would find the same disk, and the gateways would be unmonitored meanwhile.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Generic, TypeVar

from orchestrator.agents.problems import Problems
from orchestrator.daemon.state_file import StateFileError

S = TypeVar("S")

WHERE = "disk"
"""The key of disk errors in `Problems`."""
PATIENCE_S = 2.0
"""How long reconciliation waits for a hung disk."""


class Kept(Generic[S]):
    """Holds an agent's authoritative `state` in memory and writes it to disk in the background.

    `save` must write durably or raise StateFileError.
    """

    def __init__(self, state: S, save: Callable[[S], None], problems: Problems) -> None:
        self.state, self.save, self._problems = state, save, problems
        self.writing = asyncio.Lock()
        """Hold this from writing a new state until assigning it to `state`, or a background write could undo it."""
        self._dirty = False
        self._task: asyncio.Task[None] | None = None
        self._thread = ThreadPoolExecutor(1, WHERE)

    @property
    def trouble(self) -> str:
        """The error of the last write; empty if it succeeded."""
        return self._problems.get(WHERE)

    def soon(self, state: S) -> None:
        """Replace the agent's state in memory, and write it to disk in the background.

        Use this only for state that can be recovered from etcd or the kernel after a crash.
        """
        self.state, self._dirty = state, True
        self._begin()

    async def settle(self) -> None:
        """Write the agent's unsaved state to disk, waiting at most `PATIENCE_S`."""
        if self._dirty or self.trouble:
            self._dirty = True
            self._begin()
        if self._task is not None and not (await asyncio.wait({self._task}, timeout=PATIENCE_S))[0]:
            self._problems.set(WHERE, f"a write has not completed in {PATIENCE_S:g} s: check the disk")

    async def write(self, state: S) -> bool:
        """Write `state`, which need not be the current state, to disk and return whether that succeeded.

        The caller must hold the lock `writing`.
        """
        try:
            await asyncio.get_running_loop().run_in_executor(self._thread, self.save, state)
        except StateFileError as error:
            self._problems.set(WHERE, error)
            return False
        self._problems.clear(WHERE)
        return True

    def _begin(self) -> None:
        if self._task is None:
            self._task = asyncio.create_task(self._flush(), name="disk")

    async def _flush(self) -> None:
        """Write the agent's state to disk until the file is current, skipping versions superseded during a write."""
        try:
            async with self.writing:
                while self._dirty:
                    self._dirty = False
                    if not await self.write(self.state):
                        self._dirty = True
                        return
        finally:
            self._task = None
