"""Orchestrators in the test's process, wired as by the command, on a fake store."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import orchestrator
from tests.support.agents.fakes import RealClock
from tests.support.etcd.fake import FakeStore
from tests.support.leader.model import KEYS, World
from tests.support.waiting import eventually

MANIFESTS = """
apiVersion: networking.example.net/v1alpha1
kind: EdgeGateway
metadata: {name: group}
spec:
  edges: [{name: edge-1, endpoint: 203.0.113.1, asn: 64512}]
  gateways: [gw-a, gw-b]
  gatewayASN: 64513
---
apiVersion: networking.example.net/v1alpha1
kind: EIPPool
metadata: {name: web}
spec:
  aggregate: 192.0.2.0/24
  addresses: [192.0.2.0/26]
  gatewayRef: group
"""


class Orchestrators:
    """Replicas by name, on one store with fake agents."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.world = World(clock=RealClock())
        self.stores: dict[str, FakeStore] = {}
        self.asked: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[int]] = {}
        self.agents_beat = True
        self._starting = ""
        (folder / "manifests").mkdir()
        (folder / "manifests" / "all.yaml").write_text(MANIFESTS)
        patch.setattr(orchestrator, "open_store", lambda etcd, clock: self.stores[self._starting])
        patch.setattr(orchestrator, "shutdown_event", lambda: self.asked[self._starting])
        patch.setattr(orchestrator, "BootClock", RealClock)
        patch.setattr("orchestrator.daemons.replica.tune_gc", lambda: None)
        self._agents = asyncio.create_task(self._beat())

    async def _beat(self) -> None:
        while True:
            if self.agents_beat:
                self.world.run_agents()
            await asyncio.sleep(0.05)

    async def start(self, name: str, **source: object) -> None:
        """`source`: where intent comes from, if not from the folder."""
        config = OrchestratorConfig.model_validate(
            {
                "name": name,
                "etcd": {"endpoints": ["http://127.0.0.1:1"]},
                "state_dir": str(self.folder / name),
                "run_dir": str(self.folder / name),
                "http": {"listen": None},
                **(source or {"manifests": str(self.folder / "manifests")}),
            }
        )
        self._starting = name
        self.stores[name], self.asked[name] = self.world.server.client(), asyncio.Event()
        self.tasks[name] = asyncio.create_task(orchestrator.main(config))
        await eventually(lambda: KEYS.agent("orchestrator", name) in self.world.server.items, f"{name} registers")

    def leader(self) -> str | None:
        kv = self.world.server.items.get(KEYS.leader)
        return next((name for name in self.tasks if kv is not None and f'"{name}"'.encode() in kv.value), None)

    async def kill(self, name: str) -> None:
        """Kill an orchestrator abruptly, losing even its pending writes."""
        self.stores[name].reachable = False
        self.tasks[name].cancel()
        with suppress(asyncio.CancelledError):
            await self.tasks[name]

    def state(self) -> tuple[str, str | None]:
        return self.world.state() if KEYS.machine("pool", "web") in self.world.server.items else ("", None)

    async def close(self) -> None:
        self._agents.cancel()
        for name, task in self.tasks.items():
            if not task.done():
                await self.kill(name)
        await self.world.server.close()
