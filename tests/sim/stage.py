"""Patches the product's I/O adapters with simulated ones.

All other product code runs unchanged. The patches are never undone, so the simulation needs its own process.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import structlog

from dataplane.nft import rules as nft_rules
from dataplane.probe import prober
from orchestrator.agents.controller import Duty
from orchestrator.agents.edge import controller as edge
from orchestrator.agents.edge import health, tcp_probe
from orchestrator.agents.edge.controller import PoolSteering
from orchestrator.agents.node.controller import PoolAnswers
from orchestrator.agents.runtime import Shell
from orchestrator.intent.loader import Intent
from orchestrator.leader.loop import LeaderLoop
from orchestrator.wiring import agents, orchestrator, replica
from tests.agents.fakes import key_of
from tests.agents.node_world import FakeResponder
from tests.contract.kernel import fakes as kernel
from tests.sim import senses, uplinks
from tests.sim.etcd import SimStore
from tests.sim.virtual_time import CURRENT, VirtualClock, here

READ_EVERY_S = 0.5


class KnownEdge(PoolSteering):
    """The edge controller, registered with its simulated host."""

    def __init__(self, shell: Shell, **parts: Any) -> None:
        super().__init__(shell, **parts)
        here().agent = self


class KnownNode(PoolAnswers):
    """The node controller, registered with its simulated host."""

    def __init__(self, shell: Shell, **parts: Any) -> None:
        super().__init__(shell, **parts)
        here().agent = self


class KnownLoop(LeaderLoop):
    """A leader loop that may get stuck."""

    async def turn(self) -> bool:
        while here().stuck:
            await asyncio.sleep(1.0)
        return await super().turn()


class Manifests:
    """In place of `IntentFolder`: what the operator's files amount to."""

    def __init__(self, *_settings: object) -> None:
        self._host = here()

    async def changes(self) -> AsyncIterator[Intent]:
        seen: Intent | None = None
        while True:
            if (now := self._host.world.manifests) is not seen:
                seen = now
                yield now
            await asyncio.sleep(READ_EVERY_S)


class NoSocket:
    """A no-op replacement for the admin socket servers."""

    def __init__(self, *_settings: object) -> None:
        pass

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        pass


def _store(*_settings: object) -> SimStore:
    host = here()
    host.store = SimStore(host.world.etcd, host.name, host.line)
    store: SimStore = host.store
    return store


def _clock() -> VirtualClock:
    clock: VirtualClock = here().clock
    return clock


async def _machine(*_settings: object) -> agents.Host:
    machine: agents.Host = here().machine()
    return machine


def _say(_logger: object, _method: str, event: Any) -> Any:
    process = CURRENT.get()
    if process is not None:
        process.host.world.say(process.host.name, event)
    raise structlog.DropEvent


REPLACED: dict[tuple[Any, str], Any] = {
    (agents, "BootClock"): _clock,
    (agents, "until_signalled"): lambda: here().asked,
    (agents, "machine"): _machine,
    (agents, "open_store"): _store,
    (agents, "parking_key"): lambda: key_of(f"parking-{here().world.number()}"),
    (agents, "Bird"): lambda _client: here().bird,
    (agents, "Removals"): senses.Removals,
    (agents, "Reach"): senses.reach,
    (agents, "Connections"): lambda *_parts, **_options: Duty(),  # the simulated kernels have no conntrack
    (agents, "read_private_key"): lambda _path: None,  # simulated hosts have no key file
    (agents, "TlsIdentity"): lambda _key: SimpleNamespace(certificate=""),
    (agents, "ProbeNamespace"): FakeResponder,
    (agents, "PoolSteering"): KnownEdge,
    (agents, "PoolAnswers"): KnownNode,
    (agents, "ForwardPath"): lambda *_parts: Duty(),  # the simulated kernels have no foreign rules
    (agents, "PortMappings"): lambda *_parts: Duty(),  # nor sockets or neighbour tables
    (agents, "TrafficCounters"): lambda *_parts: Duty(),  # nor packet counters
    (agents, "OneWayTunnels"): lambda *_parts: Duty(),  # nor NAT entries
    (agents, "TunnelMonitor"): lambda *_parts: Duty(),
    (agents, "agent_socket"): NoSocket,
    (agents, "settle_memory"): lambda: None,
    (orchestrator, "BootClock"): _clock,
    (orchestrator, "until_signalled"): lambda: here().asked,
    (orchestrator, "open_store"): _store,
    (orchestrator, "Instance"): lambda *_: SimpleNamespace(id=here().instance, close=lambda: None),
    (replica, "LeaderLoop"): KnownLoop,
    (orchestrator, "AdminServer"): NoSocket,
    (replica, "IntentFolder"): Manifests,
    (replica, "settle_memory"): lambda: None,
    (replica, "new_id"): lambda: f"generation-{here().world.number()}",
    (replica, "stamp"): lambda: "2030-01-01T00:00:00Z",
    (replica, "wall_ms"): lambda: here().world.wall_ms(),
    (edge, "RouteEvents"): senses.Signals,
    (health, "Prober"): senses.Probe,
    (prober, "EchoSocket"): uplinks.Echo,
    (prober, "Counters"): uplinks.TunnelCounters,
    (tcp_probe, "ConnectProbe"): senses.Newcomer,
    (nft_rules, "_render"): lambda objects: json.dumps({"nftables": objects}, sort_keys=True),  # compact, so faster
    (kernel, "read_private_key"): lambda _path: SimpleNamespace(public=here().public_key),
}


def set_stage(heard: bool = False) -> None:
    """Apply the patches. With `heard`, the daemons' logs are captured."""
    for (module, name), value in REPLACED.items():
        assert hasattr(module, name), f"{module.__name__} has no {name} any more"
        setattr(module, name, value)
    least = 0 if heard else 50
    structlog.configure(
        processors=[_say], wrapper_class=structlog.make_filtering_bound_logger(least), cache_logger_on_first_use=False
    )
