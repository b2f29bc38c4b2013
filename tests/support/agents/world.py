"""The in-memory host that the edge and node agent tests share."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.store_session import StoreSession
from orchestrator.edge.controller import EdgePoolController
from orchestrator.gateway.controller import GatewayPoolController
from tests.support.agents.fakes import (
    KEYS,
    Event,
    FakeApplier,
    FakeRemovals,
    FakeStoreSession,
    RealClock,
    RecordingWireGuard,
    key_file,
    linux,
)
from tests.support.waiting import eventually


class ObservedRuntime(AgentRuntime):
    """A runtime that shows whether it is between two reconcile passes."""

    between_passes = False

    async def _wait_for_pass(self) -> None:
        self.between_passes = True
        await super()._wait_for_pass()
        self.between_passes = False


class AgentWorld[Controller: (EdgePoolController, GatewayPoolController)]:
    """A fake kernel, WireGuard, BIRD and store session. They outlive the agents that run on them."""

    def __init__(self, tmp_path: Path, taken_ports: tuple[int, ...] = ()) -> None:
        self.path = tmp_path
        self.operations: list[Event] = []
        self.kernel = linux(self.operations)
        self.wireguard = RecordingWireGuard(self.kernel.kernel, self.operations, taken_ports)
        self.applier, self.link, self.removals = FakeApplier(self.operations), FakeStoreSession(), FakeRemovals()
        self.logged: list[tuple[str, dict[str, Any]]] = []
        self.revision = 100
        self.make_link: Callable[[Controller], StoreSession] | None = None
        """Creates a session with a store, to use instead of the one that only records."""
        self.auxiliary: tuple[Any, ...] = ()
        """Further controllers, none of them vital."""
        self.agent: Controller

    async def idle(self) -> None:
        """Wait until the agent has started and has finished the reconcile passes and disk writes that are due."""
        await eventually(self._is_idle, "an idle agent")

    def _is_idle(self) -> bool:
        runtime = self.agent.runtime
        assert isinstance(runtime, ObservedRuntime)
        return runtime.between_passes and not runtime.wake.is_set() and not self.agent.persisted.write_lock.locked()

    def _settings(self, name: str) -> dict[str, Any]:
        return {
            "name": name,
            "etcd": {"endpoints": ["http://127.0.0.1:1"]},
            "state_dir": str(self.path),
            "run_dir": str(self.path),
            "wireguard": {"private_key_file": str(key_file(self.path))},
        }

    def _runtime(self, role: str, name: str) -> AgentRuntime:
        return ObservedRuntime(
            role=role,
            name=name,
            instance="i-1",
            keys=KEYS,
            clock=RealClock(),
            kernel=self.kernel,  # type: ignore[arg-type]
            applier=self.applier,  # type: ignore[arg-type]
            removals=self.removals,
            log=lambda event, **fields: self.logged.append((event, fields)),
        )

    @asynccontextmanager
    async def _run_agent(self, link: bool, parts: tuple[Any, ...] = ()) -> AsyncIterator[None]:
        shell = self.agent.runtime
        shell.controllers = (self.agent, *parts, *self.auxiliary)
        shell.is_vital = lambda controller: controller not in self.auxiliary
        if link:
            shell.store_session = self.make_link(self.agent) if self.make_link else self.link  # type: ignore[assignment]
        task = asyncio.create_task(shell.run())
        try:
            yield
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
