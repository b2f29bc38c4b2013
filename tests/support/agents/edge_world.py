"""An edge agent with in-memory fakes of all its dependencies."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from itertools import count, islice
from pathlib import Path
from typing import Any, ClassVar

import pytest

from dataplane.netlink.events import RouteChange
from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats
from fsm.health.silence import PROOFS
from fsm.ports import Clock
from fsm.records import EdgePool, EdgePoolReport, EdgeReport, TunnelConfig
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import controller as edge_module
from orchestrator.edge import health
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.journal import EdgeJournal
from orchestrator.edge.state import EdgeState
from tests.support.agents.fakes import (
    KEYS,
    MAIL,
    PARKING,
    WEB,
    Event,
    FakeMonitor,
    change,
    command_change,
    key_of,
    make_tunnel_config,
)
from tests.support.agents.world import AgentWorld
from tests.support.waiting import eventually

TUNNEL_CONFIG_KEY = KEYS.desired("edge", "edge-1", "group", "group")


class FakeEvents:
    """The signal table, filled by a test."""

    def __init__(self, table: int, on_route: Any, on_resync: Any) -> None:
        self._on_route, self.on_resync = on_route, on_resync
        self.routes: dict[str, Any] = {}
        self.overruns = 0
        self.broken: asyncio.Future[None] | None = None

    async def start(self) -> None:
        self.on_resync()

    def device(self, prefix: str) -> str:
        return self.routes[prefix].device if prefix in self.routes else ""

    async def wait_failed(self) -> None:
        self.broken = asyncio.get_running_loop().create_future()
        await self.broken

    def close(self) -> None:
        pass


class FakeProber:
    """A probe that passes unless its destination is in `silent`."""

    silent: ClassVar[set[str]] = set()

    def __init__(self, *, destination: str, on_change: Any, clock: Clock, **_settings: Any) -> None:
        self.destination, self.on_change, self.clock = destination, on_change, clock
        self.answered_s = clock.now()

    def evaluate(self) -> ProbeState:
        if self.destination in self.silent:
            return ProbeState(ProbeStats("failing", 6, 0, False, self.answered_s - 0.3, 0.001), "failing", 0)
        self.answered_s = self.clock.now()
        return ProbeState(ProbeStats("passing", 0, 60, True, self.answered_s, 0.001), "passing", 0)

    def start(self) -> None:
        pass

    listen = probe_at_once = close = start


class FakeConnectProbe:
    """A TCP probe that passes unless its destination is in `blocked`."""

    blocked: ClassVar[set[str]] = set()
    instances: ClassVar[list[FakeConnectProbe]] = []
    recovering = 0

    def __init__(
        self, device: str, source: str, destination: str, clock: object, on_change: Callable[[], None]
    ) -> None:
        self.destination, self.on_change = destination, on_change
        self.instances.append(self)

    @property
    def has_replied(self) -> bool:
        return self.destination not in self.blocked

    @property
    def missed(self) -> int:
        return 0 if self.has_replied else 100

    @property
    def status(self) -> str:
        return "passing" if self.has_replied else "unknown"

    def start(self) -> None:
        pass

    def close(self) -> None:
        self.instances.remove(self)


class EdgeWorld(AgentWorld[EdgePoolController]):
    """An edge host whose kernel and disk survive restarts of its agent."""

    def __init__(self, tmp_path: Path, taken_ports: tuple[int, ...] = ()) -> None:
        super().__init__(tmp_path, taken_ports)
        self.monitor, self._probes = FakeMonitor(), count()
        self.config = EdgeAgentConfig.model_validate(self._settings("edge-1"))
        FakeProber.silent, FakeConnectProbe.blocked = set(), set()

    def _load(self) -> EdgeState:
        self.journal = EdgeJournal(self.path / "edge.json")
        return self.journal.load(EdgeState(PARKING))

    def _save(self, state: EdgeState) -> None:
        self.journal.save(state)
        self.operations.append(("save", state))

    @asynccontextmanager
    async def running(self, link: bool = True) -> AsyncIterator[EdgePoolController]:
        """Start an agent from its saved state, and kill it when the block ends."""
        patch = pytest.MonkeyPatch()
        patch.setattr(edge_module, "RouteEvents", FakeEvents)
        patch.setattr(health, "Prober", FakeProber)
        patch.setattr(health, "ConnectProbe", FakeConnectProbe)
        self.agent = EdgePoolController(
            self._runtime("edge", self.config.name),
            config=self.config,
            wireguard=self.wireguard,
            session_reader=self.monitor,  # type: ignore[arg-type]
            state=self._load(),
            save=self._save,
        )
        try:
            async with self._run_agent(link, self.agent.parts):
                yield self.agent
        finally:
            patch.undo()

    def _is_idle(self) -> bool:
        return super()._is_idle() and not self.agent.command_queue.pending and not self.agent.failovers.running

    @contextmanager
    def lingering(self) -> Iterator[None]:
        """Keep the old owners of the block's planned moves lingering: their timers start when the block ends."""
        drain, released = self.agent.moves._drain, asyncio.Event()

        async def held(commands: Mapping[str, EdgePool]) -> None:
            await released.wait()
            await drain(commands)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.agent.moves, "_drain", held)
            yield
        released.set()

    def session(self, gateway: str, up: bool) -> None:
        """Bring a gateway's BGP session up or down."""
        tunnel = next(t for t in self.agent.state.base.tunnels if t.name == gateway)
        self.monitor.up |= {tunnel.gateway_ipv4}
        events = self.agent.route_events
        events._on_route(RouteChange(f"{tunnel.probe_ipv4}/32", 10177, up, f"bgplb-g{tunnel.slot}", None))

    def reply(self, gateway: str, passes: bool) -> None:
        """Set whether a gateway answers probes."""
        tunnel = next(t for t in self.agent.state.base.tunnels if t.name == gateway)
        (FakeProber.silent.discard if passes else FakeProber.silent.add)(tunnel.probe_ipv4)

    def fall_silent(self, gateway: str, *witnesses: str, since_s: float = 0.0) -> None:
        """Make a gateway miss a burst that the `witnesses` answer. It was last heard `since_s` before that."""
        watch, began_s = self.agent.health.watch, self.agent.runtime.clock.now() - 0.1
        for name in (gateway, *witnesses):
            for number in islice(self._probes, PROOFS):
                watch.hearings[name].probe_sent(number, began_s - since_s - 0.02)
                watch.hearings[name].probe_answered(number, began_s - since_s - 0.01)
        for step, number in enumerate(islice(self._probes, PROOFS)):
            for name in (gateway, *witnesses):
                watch.hearings[name].probe_sent(number, began_s + step * 0.01)
            for name in witnesses:
                watch.hearings[name].probe_answered(number, began_s + step * 0.01 + 0.01)
        watch._on_timer()

    def hear(self, gateway: str) -> None:
        watch, number, now = self.agent.health.watch, next(self._probes), self.agent.runtime.clock.now()
        watch.hearings[gateway].probe_sent(number, now - 0.01)
        watch.hearings[gateway].probe_answered(number, now)
        watch._on_hearing()

    async def routes_via(self, gateway: str, pool: str = "web") -> None:
        """Wait until the kernel was found to send the pool's new connections to a gateway."""

        def is_routed() -> bool:
            forwarding = self.agent.moves.entry_for(pool).forwarding
            return forwarding is not None and forwarding.sends_to == {self.agent.tunnels.links[gateway].device}

        await eventually(is_routed, f"{pool} goes to {gateway}", explain=lambda: self.logged)

    def deliver(self, *commands: tuple[str, EdgePool | None], base: TunnelConfig | None = None) -> None:
        """Deliver one batch of changes from the mirror."""
        self.revision += 1
        changes = [change(TUNNEL_CONFIG_KEY, base, self.revision)] if base is not None else []
        changes += [command_change(pool, command, self.revision) for pool, command in commands]
        for pool, command in commands:
            key = KEYS.desired("edge", "edge-1", "pool", pool)
            (self.link.keys.discard if command is None else self.link.keys.add)(key)
        self.link.ready.set()
        self.agent.runtime.on_desired(tuple(changes))

    def report(self, pool: str = "web") -> EdgePoolReport | None:
        found = self.link.published.get(KEYS.observed("edge", "edge-1", "pool", pool))
        assert found is None or isinstance(found, EdgePoolReport)
        return found

    def agent_report(self) -> EdgeReport:
        found = self.link.published[KEYS.host_report("edge", "edge-1")]
        assert isinstance(found, EdgeReport)
        return found

    async def confirmed(self, command: EdgePool, pool: str = "web") -> EdgePoolReport:
        """Wait until the agent's report confirms the command."""

        def is_confirmed() -> bool:
            report = self.report(pool)
            done = report is not None and (report.removed if command.deleted else report.installed)
            return report is not None and done and report.epoch == command.epoch and report.owner == command.owner

        await eventually(is_confirmed, f"{command} confirmed; the report is {self.report(pool)}")
        found = self.report(pool)
        assert found is not None
        return found

    def senders(self, prefix: str) -> set[str]:
        """The gateways whose allowed IPs include the prefix."""
        devices = {"gw-a": "bgplb-g0", "gw-b": "bgplb-g1"}
        return {name for name, device in devices.items() if prefix in self.wireguard.allowed(device, key_of(name))}

    def since(self, mark: int, *kinds: str) -> list[Event]:
        return [event for event in self.operations[mark:] if not kinds or event[0] in kinds]


def command(owner: str | None, epoch: int, prefixes: tuple[str, ...] = WEB, **fields: Any) -> EdgePool:
    return EdgePool(prefixes, owner, epoch, **fields)


@asynccontextmanager
async def serving(world: EdgeWorld, owner: str = "gw-a", epoch: int = 1) -> AsyncIterator[EdgePoolController]:
    """An idle agent that has received its tunnels and one pool."""
    async with world.running() as agent:
        world.deliver(("web", command(owner, epoch)), base=make_tunnel_config("edge", "edge-1", WEB, MAIL))
        await world.confirmed(command(owner, epoch))
        await eventually(lambda: "rp_filter" in repr(world.operations) or world.kernel.ruleset, "the first reconcile")
        await world.idle()
        yield agent


def die(world: EdgeWorld, gateway: str = "gw-a") -> None:
    world.reply(gateway, passes=False)
    world.session(gateway, up=False)
