"""Simulated hosts. Each runs one bgplb daemon from its `main`, and restarts it when it exits."""

import asyncio
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from dataplane.model import TABLE_MAIN, Route
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.daemons import agents, edge_agent, node_agent, orchestrator
from orchestrator.edge.controller import EdgePoolController
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.process import process
from orchestrator.process.state_file import StateFileError
from tests.sim.etcd import EtcdLink, SimStore
from tests.sim.inputs import Probe, SimLanProbe, SimRemovalMonitor, SimRouteEvents
from tests.sim.invariants import AppliedEpoch
from tests.sim.machines import Bird, Kernel, Tunnels
from tests.sim.virtual_time import Process, ProcessState, VirtualClock
from tests.support.agents.fakes import key_of

RESTART_S = 1.0
"""What systemd waits before it starts a service again."""
FOREIGN = Route("203.0.113.128/25", TABLE_MAIN, "lan0", protocol=4)
"""A route on every host that bgplb does not own."""


class Host:
    """A host with a disk, a clock and a link to etcd."""

    role = ""

    def __init__(self, world: Any, name: str, lan: str = "") -> None:
        self.world, self.name, self.lan_address = world, name, lan
        self.loop, self.wires, self.random = world.loop, world.wires, world.random
        self.clock = VirtualClock(self.loop, self.random.uniform(0, 1e5), 1 + self.random.uniform(-1e-4, 1e-4))
        self.line = EtcdLink()
        self.store: SimStore | None = None
        self.folder: Path = world.folder / name
        self.disk_s, self.disk_full = 0.0005, False
        self.kernel_s = 0.0
        """The maximum duration of a kernel change."""
        self.powered = True
        self.process: Process | None = None
        self.starts = 0
        self.thawed_s = 0.0
        self.shutdown = asyncio.Event()
        """Set by SIGTERM."""
        self.restart = asyncio.Event()
        """Set by SIGHUP."""
        self.public_key = key_of(f"{name}-0")

    # ---- the disk ----------------------------------------------------------------------------------------------------

    def latency_s(self) -> float:
        return float(self.disk_s * self.random.uniform(0.5, 1.5))

    def perform[T](self, work: Callable[[], T]) -> T:
        if self.disk_full:
            raise StateFileError("no space left on device")
        return work()

    def wipe_disk(self) -> None:
        """Lose the disk, the private key on it included."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.public_key = key_of(f"{self.name}-{self.world.number()}")

    @property
    def instance(self) -> str:
        """The host's instance ID, kept on its disk."""
        path = self.folder / "instance"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"installation-{self.world.number()}")
        return path.read_text()

    # ---- the daemon --------------------------------------------------------------------------------------------------

    def settings(self) -> dict[str, Any]:
        """Configuration common to all daemons."""
        return {
            "name": self.name,
            "etcd": {"endpoints": ["http://127.0.0.1:1"]},
            "state_dir": str(self.folder),
            "run_dir": str(self.folder / "run"),
            "http": {"listen": None},
        }

    async def main(self) -> int:
        """Run the daemon's real entry point."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the daemon as systemd would, unless it is running."""
        if self.process is None and self.powered:
            self.starts += 1
            self.process = Process(f"{self.name}/{self.starts}", self, self)
            self.loop.spawn(self.process, self._serve())

    async def _serve(self) -> None:
        while True:
            self.shutdown, self.restart = asyncio.Event(), asyncio.Event()
            try:
                await self.main()
            except Exception as error:  # noqa: BLE001 - what the product does not know is a finding
                self._ended(error)
            if self.store is not None:
                self.store.drop()
            await asyncio.sleep(RESTART_S)

    def _ended(self, error: Exception) -> None:
        try:
            process.exit_code_for(error)
        except Exception as unknown:  # noqa: BLE001
            self.world.report_violation(f"crash: {self.name}: {unknown!r}")

    def kill(self) -> None:
        """SIGKILL, between two awaits; it is not started again."""
        if self.process is not None:
            self.loop.kill(self.process)
            self.world.dead_processes.append(self.process)
            self.process = None
            if self.store is not None:
                self.store.drop()

    def kill_and_start(self) -> None:
        """Kill the process if it is running, then start it."""
        self.kill()
        self.start()

    def kill_after(self, callbacks: int) -> None:
        """Kill the daemon after this many more callbacks, even within one instant of virtual time."""
        if self.process is not None and self.process.state == ProcessState.RUNS:
            self.process.state, self.process.left = ProcessState.DOOMED, callbacks

    def freeze(self) -> None:
        """SIGSTOP."""
        if self.process is not None and self.process.state == ProcessState.RUNS:
            self.process.state = ProcessState.FROZEN

    def thaw(self) -> None:
        """SIGCONT."""
        if self.process is not None and self.process.state == ProcessState.FROZEN:
            self.thawed_s = self.loop.now
            self.loop.thaw(self.process)

    @property
    def runs(self) -> bool:
        return self.process is not None and self.process.state == ProcessState.RUNS


class OrchestratorHost(Host):
    """A machine with an orchestrator."""

    role = "orchestrator"
    stuck = False
    """Its leader loop stands still."""

    def start(self) -> None:
        self.stuck = self.stuck and self.process is not None
        super().start()

    async def main(self) -> int:
        settings = self.settings() | {"manifests": str(self.folder / "manifests")}
        return await orchestrator.main(OrchestratorConfig.model_validate(settings))


class AgentHost(Host):
    """A host with an agent, a kernel, WireGuard and BIRD."""

    def __init__(self, world: Any, name: str, lan: str = "") -> None:
        super().__init__(world, name, lan)
        self.paths: dict[str, tuple[bool, float]] = {}
        """By device: whether probes come back through it, and since when."""
        self.removals: SimRemovalMonitor | None = None
        self.boot()

    def boot(self) -> None:
        """Reset everything that does not survive a reboot."""
        self.kernel = Kernel(self.lan_address, self._pause, self.routed)
        self.kernel.add(routes=[FOREIGN])
        self.tunnels = Tunnels(self.kernel, self._pause, self._last_handshake_s, self.wires.changed)
        self.bird = Bird(self.world.number(), self.wires.changed)
        self.agent: Any = None

    def _pause(self) -> float:
        return float(self.kernel_s * self.random.random()) if self.kernel_s else 0.0

    def _last_handshake_s(self, public_key: str) -> float | None:
        return self.loop.now if self.wires.can_receive(self, public_key) else None

    def routed(self, routes: Sequence[Route]) -> None:
        """Called after the agent has written routes."""

    def machine(self) -> agents.HostResources:
        """The adapters that the agent gets in place of real ones."""
        instance: Any = SimpleNamespace(id=self.instance, close=lambda: None)
        kernel: Any = self.kernel
        bird: Any = self.bird
        return agents.HostResources(instance, 0, self.public_key, kernel, self.tunnels, bird, bird)

    def cut_power(self) -> None:
        """Cut the power, which loses everything but the disk."""
        if self.powered:
            self.kill()
            self.powered = False
            self.boot()
            self.wires.changed()

    def power_on(self) -> None:
        """Boot."""
        if not self.powered:
            self.powered = True
            self.wires.changed()
            self.start()


class EdgeHost(AgentHost):
    """An edge."""

    role = "edge"
    agent: EdgePoolController | None

    def boot(self) -> None:
        super().boot()
        self.kernel.on_applied = lambda op: self.world.checker.applied(self, op)
        self.tunnels.on_allowed = lambda *change: self.world.checker.allowed(self, *change)
        self.signal_table: dict[str, str] = {}
        self.signals: SimRouteEvents | None = None
        self.probes: list[Probe] = []
        self.connections: list[Any] = []
        """Its conntrack table; see `tests.sim.clients`."""
        self.paths = {}
        self.applied: list[AppliedEpoch] = []
        self.found = frozenset[str]()
        """Prefixes that had a route when the agent began."""

    def routes(self) -> frozenset[str]:
        """Prefixes that have a route of ours."""
        return frozenset(r.prefix for r in self.kernel.state.routes if r.table == TABLE_MAIN and r.ours)

    async def main(self) -> int:
        self.probes, self.found = [], self.routes()
        return await edge_agent.edge_main(EdgeAgentConfig.model_validate(self.settings()))

    def wipe_disk(self) -> None:
        super().wipe_disk()
        self.applied = []

    def routed(self, routes: Sequence[Route]) -> None:
        self.world.checker.routed(self, routes)


class GatewayHost(AgentHost):
    """A gateway."""

    role = "node"
    agent: GatewayPoolController | None

    def boot(self) -> None:
        super().boot()
        self.lan: SimLanProbe | None = None
        self.beacons: Any = None
        self.forwards = True
        """Whether packets pass behind the tunnel."""
        self.failing_services: set[str] = set()
        """The pool addresses whose forwarded ports are refused through this gateway."""

    def set_forwarding(self, passing: bool) -> None:
        self.forwards = passing
        self.wires.changed()

    async def main(self) -> int:
        lan = {"address": self.lan_address, "targets": [self.wires.lan_router] if self.wires.lan_router else []}
        return await node_agent.node_main(NodeAgentConfig.model_validate(self.settings() | {"lan": lan}))
