"""Patches the product's I/O adapters with simulated ones.

All other product code runs unchanged. The patches are never undone, so the simulation needs its own process.
"""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import structlog

from dataplane.probe import connect, lan, prober
from dataplane.sync import liveness
from orchestrator.agent.controller import Controller
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.daemons import agents, edge_agent, node_agent, orchestrator, replica
from orchestrator.edge import controller as edge
from orchestrator.edge import health, kept_flows, lines
from orchestrator.edge.controller import EdgePoolController
from orchestrator.egress import controller as node_egress
from orchestrator.gateway import client_evidence, forwards, reply_guard, service_checks
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.leader.loop import LeaderLoop
from orchestrator.manifests.loader import Intent
from tests.sim import clients, inputs, lans, translations, uplinks
from tests.sim.etcd import SimStore
from tests.sim.virtual_time import CURRENT, VirtualClock, current_host
from tests.support.agents.fakes import key_of
from tests.support.agents.node_world import FakeResponder
from tests.support.kernel import fakes as kernel

POLL_INTERVAL_S = 0.5


class SimEdgeController(EdgePoolController):
    """The edge controller, registered with its simulated host."""

    def __init__(self, runtime: AgentRuntime, **parts: Any) -> None:
        super().__init__(runtime, **parts)
        current_host().agent = self


class SimGatewayController(GatewayPoolController):
    """The node controller, registered with its simulated host."""

    def __init__(self, runtime: AgentRuntime, **parts: Any) -> None:
        super().__init__(runtime, **parts)
        current_host().agent = self


class SimLeaderLoop(LeaderLoop):
    """A leader loop that may get stuck, registered with its simulated host."""

    def __init__(self, **parts: Any) -> None:
        super().__init__(**parts)
        current_host().leader_loop = self
        current_host().cache = parts["cache"]

    async def run_pass(self) -> bool:
        while current_host().stuck:
            await asyncio.sleep(1.0)
        return await super().run_pass()


class Manifests:
    """Replaces `IntentFolder` with the operator's current manifests."""

    def __init__(self, *_settings: object) -> None:
        self._host = current_host()

    async def changes(self) -> AsyncIterator[Intent]:
        seen: Intent | None = None
        while True:
            if (now := self._host.world.manifests) is not seen:
                seen = now
                yield now
            await asyncio.sleep(POLL_INTERVAL_S)


class NoSocket:
    """A no-op replacement for the admin socket servers."""

    def __init__(self, *_settings: object) -> None:
        pass

    async def start(self) -> None:
        pass

    async def close(self) -> None:
        pass


class NoClientGuard(Controller):
    """The simulated kernels have no conntrack table to guard."""

    reports = None

    def __init__(self, *_parts, **_options):
        pass

    def warnings(self):
        return ()


def _store(*_settings: object) -> SimStore:
    host = current_host()
    host.store = SimStore(host.world.etcd, host.name, host.line)
    store: SimStore = host.store
    return store


def _clock() -> VirtualClock:
    clock: VirtualClock = current_host().clock
    return clock


async def _host_resources(*_settings: object) -> agents.HostResources:
    machine: agents.HostResources = current_host().machine()
    return machine


async def _no_line_probe(_self: object) -> None:
    pass


def _capture_log(_logger: object, _method: str, event: Any) -> Any:
    process = CURRENT.get()
    if process is not None:
        process.host.world.log(process.host.name, event)
    raise structlog.DropEvent


AGENT_WIRING = agents, edge_agent, node_agent
"""A patch of `agents` applies to each of these modules that has the name."""

REPLACED: dict[tuple[Any, str], Any] = {
    (agents, "BootClock"): _clock,
    (agents, "shutdown_event"): lambda: current_host().shutdown,
    (node_agent, "restart_event"): lambda: current_host().restart,
    (agents, "acquire_host"): _host_resources,
    (agents, "open_store"): _store,
    (agents, "parking_key"): lambda: key_of(f"parking-{current_host().world.number()}"),
    (agents, "Bird"): lambda _client: current_host().bird,
    (agents, "RemovalMonitor"): inputs.SimRemovalMonitor,
    (agents, "LanProbe"): inputs.make_lan_probe,
    (agents, "LanSurroundings"): lans.SimSurroundings,
    (agents, "Beacons"): lans.SimBeacons,
    (agents, "BackendDevices"): lans.SimDevices,
    (node_agent, "new_id"): lambda: f"id-{current_host().name}-{current_host().starts}-{current_host().loop.now}",
    (agents, "ConntrackSyncController"): lambda *_parts, **_options: (
        Controller()
    ),  # the simulated kernels have no conntrack
    (agents, "read_private_key"): lambda _path: None,  # simulated hosts have no key file
    (agents, "TlsIdentity"): lambda _key: SimpleNamespace(certificate=""),
    (agents, "ProbeNamespace"): FakeResponder,
    (agents, "TenantFirewall"): lambda *_parts: Controller(),
    (agents, "TenantCollisions"): lambda *_parts: Controller(),
    (agents, "SpotChecks"): lambda *_parts: Controller(),
    (agents, "StandInTenant"): translations.StandIn,
    (agents, "ConnectionLimits"): translations.Limits,
    (node_egress, "delete_translations"): translations.delete_translations,
    (agents, "EdgePoolController"): SimEdgeController,
    (agents, "GatewayPoolController"): SimGatewayController,
    (agents, "PathController"): lambda *_parts: Controller(),  # the simulated kernels have no foreign rules
    (agents, "PortMappings"): lambda *_parts: Controller(),  # nor sockets or neighbour tables
    (agents, "_outside_check"): lambda *_parts: Controller(),  # and so no public ports
    (agents, "OutsideProbes"): lambda *_parts: Controller(),
    (agents, "TrafficCounters"): lambda *_parts: Controller(),  # nor packet counters
    (agents, "OneWayTunnels"): lambda *_parts: Controller(),  # nor NAT entries
    (agents, "AddressLists"): lambda *_parts: Controller(),  # nor sets
    (agents, "_moved_flows"): lambda *_parts: (),  # nor raw sockets
    (agents, "LostSyns"): lambda *_parts: Controller(),
    (agents, "ClientGuard"): NoClientGuard,
    (agents, "RoutingGuard"): NoClientGuard,  # it would load its table into the real kernel
    (agents, "TunnelMonitor"): lambda *_parts: Controller(),
    (agents, "agent_socket"): NoSocket,
    (agents, "tune_gc"): lambda: None,
    (orchestrator, "BootClock"): _clock,
    (orchestrator, "shutdown_event"): lambda: current_host().shutdown,
    (orchestrator, "open_store"): _store,
    (orchestrator, "Instance"): lambda *_: SimpleNamespace(id=current_host().instance, close=lambda: None),
    (replica, "LeaderLoop"): SimLeaderLoop,
    (orchestrator, "AdminServer"): NoSocket,
    (replica, "IntentFolder"): Manifests,
    (replica, "tune_gc"): lambda: None,
    (replica, "new_id"): lambda: f"generation-{current_host().world.number()}",
    (replica, "utc_timestamp"): lambda: "2030-01-01T00:00:00Z",
    (replica, "wall_ms"): lambda: current_host().world.wall_ms(),
    (edge, "RouteEvents"): inputs.SimRouteEvents,
    (liveness, "is_tracking"): lambda _version: True,
    (liveness, "open_test"): lambda: lambda _flow: True,
    (liveness, "all_flows"): clients.all_flows,
    (liveness, "clear_marks"): clients.clear_marks,
    (kept_flows, "query"): SimpleNamespace(delete=lambda _flows: None),
    (client_evidence, "clients"): SimpleNamespace(read=lambda *_: {}),
    (service_checks, "ForwardProbe"): inputs.SimForwardProbe,
    (reply_guard, "default_source"): lambda _version: None,  # it would ask the real kernel
    (forwards, "delete_outdated"): lambda *_forwards: None,
    (forwards, "ephemeral_ports"): lambda: range(32768, 61000),
    (lines.TunnelLines, "probe"): _no_line_probe,  # the simulated routers have one line
    (health, "Prober"): inputs.Probe,
    (prober, "EchoSocket"): uplinks.Echo,
    (prober, "Counters"): uplinks.TunnelCounters,
    (lan, "EchoSockets"): uplinks.LanEcho,
    (connect, "socket"): SimpleNamespace(**vars(socket) | {"socket": uplinks.TcpSocket}),
    (connect, "_reached_responder"): lambda attempt: attempt.reached,
    (health, "ConnectProbe"): inputs.SimConnectProbe,
    (kernel, "read_private_key"): lambda _path: SimpleNamespace(public=current_host().public_key),
}


def install_patches(capture_logs: bool = False) -> None:
    """Apply the patches. Warnings are always captured, because they show bugs. `capture_logs` adds the rest."""
    for (module, name), value in REPLACED.items():
        users = [each for each in (AGENT_WIRING if module is agents else (module,)) if hasattr(each, name)]
        assert users, f"{module.__name__} has no {name} any more"
        for each in users:
            setattr(each, name, value)
    least = logging.NOTSET if capture_logs else logging.WARNING
    structlog.configure(
        processors=[_capture_log],
        wrapper_class=structlog.make_filtering_bound_logger(least),
        cache_logger_on_first_use=False,
    )
