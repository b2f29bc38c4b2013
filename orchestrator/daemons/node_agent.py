"""Assembles and runs the node agent."""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from birdctl import names
from birdctl.commands import Bird
from dataplane.fragmenter import Fragmenter
from dataplane.host.traffic import traffic
from dataplane.netlink.surroundings import LanSurroundings
from dataplane.nft import silence
from dataplane.nft.client_limits import ClientLimits
from dataplane.nft.counters import PrefixCounters, gateway_counts
from dataplane.nft.limits import ConnectionLimits
from dataplane.nft.list_table import ListTable
from dataplane.nft.portless import PortlessFlows
from dataplane.nft.routing_guard import GuardTable
from dataplane.probe.beacons import Beacons
from dataplane.probe.bpf_hooks import has_ingress_program
from dataplane.probe.encapsulated import EncapsulatedPings
from dataplane.probe.kube_proxy import KubeProxy
from dataplane.probe.lan import LanProbe
from dataplane.probe.pods import PodProbe
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.tenant import StandInTenant
from dataplane.sync.mesh import TlsIdentity
from dataplane.wireguard.keys import read_private_key
from fsm.numbers import DeviceGroup
from fsm.records import AgentRecord, GatewayEgress
from fsm.records.cluster import OUTBOUND_PODS
from fsm.records.egress import EGRESS_CHECKS, NO_EGRESS
from fsm.records.forwarding import Forward, to_each_target
from fsm.records.host import HostWarning
from fsm.records.lans import TELLS_LAN
from orchestrator.agent.controller import Controller
from orchestrator.agent.list_store import ListStore
from orchestrator.agent.meter import Meter
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.routing_guard import RoutingGuard
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.agent.tunnel_guard import TunnelGuard
from orchestrator.build import read_build
from orchestrator.config.egress import Egress
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import Etcd
from orchestrator.daemons.agents import (
    BACKEND_DEVICES,
    EDGE_FILTERS,
    EGRESS_STATE,
    acquire_host,
    attach_store_session,
    create_runtime,
    saved_state,
    serve,
    unready_reason,
)
from orchestrator.daemons.keeper_process import run_keeper
from orchestrator.daemons.metrics import gateway_metrics_of
from orchestrator.edge.state import probe_sources
from orchestrator.egress.collisions import TenantCollisions
from orchestrator.egress.controller import TenantEgress
from orchestrator.egress.fabric_bfd import FabricBfd
from orchestrator.egress.limits import TenantLimits
from orchestrator.egress.probes import PathProbes, SpotChecks
from orchestrator.egress.reload import AttachmentReloader
from orchestrator.egress.removal import RemovedEgress
from orchestrator.egress.state import DEVICE, EgressState, closed_warnings
from orchestrator.egress.tenant_checks import TenantFirewall
from orchestrator.gateway.backend_devices import BackendDevices, Gateway
from orchestrator.gateway.backend_names import BackendNames
from orchestrator.gateway.backup_keeper import BackupKeeper
from orchestrator.gateway.cluster import ClusterChecks
from orchestrator.gateway.conntrack_sync import ConntrackSyncController, translation_log_config
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.drill import Drill
from orchestrator.gateway.edge_filters import EdgeFilters, SavedFilters
from orchestrator.gateway.edge_views import EdgeViews
from orchestrator.gateway.forwards import PortForwards
from orchestrator.gateway.hosted_services import HostedServices
from orchestrator.gateway.lan_witness import LanWitness
from orchestrator.gateway.lines import LineChanges
from orchestrator.gateway.no_ipv4_route import NoIpv4Route
from orchestrator.gateway.outbound import OutboundSources
from orchestrator.gateway.outside_probes import OutsideProbes
from orchestrator.gateway.own_traffic import GatewayTraffic
from orchestrator.gateway.pod_outbound import GatewayPods
from orchestrator.gateway.replacement import ProxyReplacement, RedirectedReplies
from orchestrator.gateway.reply_guard import ReplyGuard
from orchestrator.gateway.resets import LostConnections
from orchestrator.gateway.return_routes import ReturnRoutes
from orchestrator.gateway.routed_ports import RoutedPorts
from orchestrator.gateway.session_addresses import SessionAddresses
from orchestrator.gateway.standby import StandbyQuery
from orchestrator.gateway.state import NODE_STATE, NodeState
from orchestrator.gateway.tunnel_filter import GatewayTunnelFilter
from orchestrator.gateway.tunnels import OneWayTunnels
from orchestrator.migrations.closed_networks import with_closed_meaning
from orchestrator.migrations.releases import NODE_CAPABILITIES
from orchestrator.migrations.untried_primaries import with_untried_primaries
from orchestrator.monitor.clients.controller import ClientGuard
from orchestrator.monitor.metrics import CountingLog
from orchestrator.monitor.path import layout
from orchestrator.monitor.path.inspector import Inspector, PathController
from orchestrator.monitor.telemetry.traffic import TrafficCounters
from orchestrator.process.clock import BootClock, wall_ms
from orchestrator.process.going_down import is_going_down
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.http import TEXT, Reply
from orchestrator.process.log import log_event
from orchestrator.process.process import DONE, VERSION, new_id, restart_event, shutdown_event, wait_first
from orchestrator.process.registry import registry_of
from orchestrator.process.sharing import SyncSupervisor
from orchestrator.process.state_file import load, save
from orchestrator.store.connect import certificate_expiry_ms, open_store
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Store

CERTIFICATE_POLL_S = 0.25


async def node_main(config: NodeAgentConfig, config_file: Path | None = None) -> int:
    """Run a node agent until a signal arrives. Unless it is restarted, it hands its pools over before it exits."""
    stop, restart = shutdown_event(), restart_event()
    clock, log = BootClock(), CountingLog(log_event)
    if not await _wait_for_certificate(config.etcd, lambda: stop.is_set() or restart.is_set(), clock):
        return DONE
    parts = await acquire_host(config, clock)
    path = config.state_dir / NODE_STATE
    state = with_untried_primaries(saved_state(log, partial(load, path, NodeState), NodeState(), path))
    runtime = create_runtime("node", config, parts, clock, log)
    runtime.tunnel_guard = TunnelGuard(state.base.tunnels, edge=False)
    pools = GatewayPoolController(
        runtime,
        config=config,
        wireguard=parts.wireguard,
        lan_probe=LanProbe(clock, source=config.lan.address, device=config.lan.interface),
        responder=ProbeNamespace(),
        state=state,
        save=lambda value: save(path, value),
    )
    certificate = TlsIdentity(read_private_key(config.wireguard.private_key_file)).certificate
    sync = session_sync(config, certificate)
    standby = StandbyQuery(runtime, new_id())
    filters = _edge_filters(config, pools, log)
    runtime.controllers = (pools, filters, *_extra_controllers(config, runtime, pools, parts.bird, sync, log), standby)
    runtime.controllers += (ClusterChecks(runtime, KubeProxy(), PodProbe(clock), pools.report),)
    runtime.controllers += (_gateway_telemetry(config, pools), OneWayTunnels(runtime, pools.tunnels, parts.bird))
    runtime.controllers += (
        EdgeViews(
            clock,
            pools.tunnels,
            pools.report,
            runtime.pace,
            lambda: pools.reports.down_services(pools.state.pools),
            filters,
        ),
    )
    runtime.controllers += (LanWitness(config.lan, pools, LanSurroundings(), Beacons, new_id()),)
    guard = _client_guard(config, pools)
    runtime.controllers += (guard,)
    routing = RoutingGuard(runtime, config, GuardTable(), wall_ms, GatewayTraffic(pools))
    runtime.controllers += (routing,)
    egress = runtime.controller_of(TenantEgress)
    store = open_store(config.etcd, clock)
    warns = ReturnRoutes | RedirectedReplies | BackendNames | BackendDevices | FabricBfd
    sources = [each for each in runtime.controllers if isinstance(each, warns)]
    responder, reconnect = ProbeNamespace().name, partial(_refresh_connections, store)
    runtime.controllers += (LineChanges(runtime, pools.tunnels, parts.wireguard, responder, probe_source, reconnect),)
    tunnels = pools.tunnels.by_device
    runtime.controllers += (OutsideProbes(clock, log, tunnels, parts.wireguard, responder, probe_source),)

    def warnings() -> Sequence[HostWarning]:
        closed = closed_warnings(egress.persisted.state) if egress is not None else ()
        return *guard.warnings(), *routing.warnings(), *closed, *(x for each in sources for x in each.warnings)

    host = HostMonitor(config, wall_ms, store.status, more=warnings)

    def describe() -> AgentRecord:
        record = AgentRecord(config.name, "node", parts.instance.id, VERSION, parts.public_key, pools.lan.address)
        record = replace(record, capabilities=(OUTBOUND_PODS, NO_EGRESS if config.egress is None else EGRESS_CHECKS))
        record = replace(record, capabilities=(*record.capabilities, *NODE_CAPABILITIES, TELLS_LAN))
        return replace(record, sync_certificate=certificate, certificate_ends_ms=certificate_expiry_ms(config.etcd))

    session = attach_store_session(config, store, clock, describe, runtime, host=host, pace=runtime.pace)
    runtime.controllers += (BackupKeeper(config, clock, lambda: session.lease_remaining_s() > 0, run_keeper, log),)
    if egress is not None and config_file is not None:
        runtime.controllers += (AttachmentReloader(runtime, config_file, config, egress.set_attachments),)
    networks = egress.networks if egress is not None else ()
    registry = registry_of(gateway_metrics_of(pools, sync.status, networks))
    log("started", version=VERSION, instance=parts.instance.id)
    ended = partial(_end_on_signal, config, pools, stop, restart)
    await serve(config, ended, pools, parts, store, host, registry, partial(_standby_page, runtime, standby))
    return DONE


async def _end_on_signal(
    config: NodeAgentConfig, pools: GatewayPoolController, stop: asyncio.Event, restart: asyncio.Event
) -> None:
    """Wait for a signal, and then hand the pools over unless they stay for the agent's next start."""
    await wait_first(asyncio.create_task(stop.wait()), asyncio.create_task(restart.wait()))
    if config.shutdown == "leave" or (not stop.is_set() and pools.forwards_without_agent()):
        return
    is_stopped = stop.is_set()
    stop.clear()  # a second signal aborts the handover
    leaving = asyncio.create_task(_leave(pools, config.linger_ms, is_stopped=is_stopped), name="leave")
    await wait_first(leaving, asyncio.create_task(stop.wait(), name="second signal"))


async def _leave(pools: GatewayPoolController, linger_ms: int, *, is_stopped: bool) -> None:
    await pools.drain(goes_down=is_stopped and await is_going_down())
    await pools.runtime.clock.sleep(linger_ms / 1000)


def _gateway_telemetry(config: NodeAgentConfig, pools: GatewayPoolController) -> Controller:
    counts = gateway_counts(config.wireguard.interface_prefix, DeviceGroup.TUNNELS)
    meter = Meter(PrefixCounters(counts), pools.runtime.clock)
    return TrafficCounters(pools.runtime, meter, lambda: ((n, p.prefixes) for n, p in pools.pools().items()))


def _edge_filters(config: NodeAgentConfig, pools: GatewayPoolController, log: CountingLog) -> EdgeFilters:
    runtime, path = pools.runtime, config.state_dir / EDGE_FILTERS
    state = saved_state(log, partial(load, path, SavedFilters), SavedFilters(), path)

    def edge_addresses() -> set[str]:
        tunnels = pools.state.base.tunnels
        return probe_sources(tunnels).union(x for each in tunnels for x in (each.edge_ipv4, each.edge_ipv6) if x)

    return EdgeFilters(
        runtime,
        PersistedState(state, partial(save, path), runtime.problems),
        ListStore(config.state_dir, log),
        ListTable(),
        lambda: {tunnel.name: device for device, tunnel in pools.tunnels.by_device().items()},
        edge_addresses,
    )


def _client_guard(config: NodeAgentConfig, pools: GatewayPoolController) -> ClientGuard:
    return ClientGuard(
        pools.runtime,
        ClientLimits(f"{config.wireguard.interface_prefix}e*"),
        lambda: [(name, pool.prefixes) for name, pool in pools.pools().items()],
        wall_ms,
        exempt=lambda: probe_sources(pools.state.base.tunnels),
    )


async def _refresh_connections(store: Store) -> None:
    if isinstance(store, EtcdStore):
        await store.refresh_connections()


def _backend_devices(config: NodeAgentConfig, pools: GatewayPoolController, names: BackendNames) -> BackendDevices:
    def forwards() -> Iterable[tuple[Forward, str]]:
        """Also those to a backend that is not in use: a primary's address may change hands while it is down."""
        stated = (each for name, pool in pools.state.pools.items() for each in names.forwards_of(name, pool))
        return ((each, names.resolved(each).to) for each in to_each_target(stated))

    runtime = pools.runtime
    gateway = Gateway(
        forwards,
        lambda: pools.state.base.devices,
        lambda: pools.state.base.lan,
        pools.lan.device,
        runtime.wake.set,
        runtime.clock,
        wall_ms,
        runtime.log,
    )
    return BackendDevices(gateway, config.state_dir / BACKEND_DEVICES)


async def _wait_for_certificate(etcd: Etcd, is_signalled: Callable[[], bool], clock: BootClock) -> bool:
    """Wait for a client certificate that enrolment has yet to write into its folder. Returns False on a signal."""
    if etcd.cert is not None and etcd.cert.parent.is_dir() and not etcd.cert.exists():
        structlog.get_logger().warning("waiting for the certificate", file=str(etcd.cert))
        while not etcd.cert.exists() and not is_signalled():
            await clock.sleep(CERTIFICATE_POLL_S)
    return not is_signalled()


async def _standby_page(runtime: AgentRuntime, standby: StandbyQuery, path: str, _: Mapping[str, str]) -> Reply | None:
    """Serve /standbyz, which succeeds once the leader has counted this process as a standby for all its pools."""
    if path != "/standbyz":
        return None
    if reason := standby.pending_reason():
        return Reply(503, TEXT, "; ".join(filter(None, (reason, unready_reason(runtime)))).encode() + b"\n")
    return Reply(200, TEXT, b"standby\n" + (f"{standby.note}\n".encode() if standby.note else b""))


async def _fabric_session_up(bird: Bird, config: Egress) -> bool:
    """Return True if the BGP session to the fabric router is up, or none is configured. Raises BirdError."""
    return config.address is None or any(row.name == names.FABRIC and row.up for row in await bird.protocols())


def _egress_controllers(
    config: NodeAgentConfig, pools: GatewayPoolController, bird: Bird, sync: SyncSupervisor, log: CountingLog
) -> tuple[Controller, ...]:
    """Create the controllers of tenant egress or, if it is not configured, the one that removes what it left."""
    runtime, path = pools.runtime, config.state_dir / EGRESS_STATE
    state = saved_state(log, partial(load, path, EgressState), EgressState(), path)
    if config.egress is None:
        return (RemovedEgress(runtime, state, partial(save, path)),)
    state = with_closed_meaning(state, config.egress)
    fabric, full_size = (
        LanProbe(runtime.clock, source=config.egress.address, device=config.egress.interface, packet_bytes=size)
        for size in (None, config.egress.mtu)
    )
    read_session = partial(_fabric_session_up, bird, config.egress)
    egress = TenantEgress(
        runtime, config.egress, pools.uplink, fabric, full_size, read_session, sync.status, state, partial(save, path)
    )
    return (
        egress,
        PathProbes(runtime, config.egress, egress.probe_targets, egress.report, StandInTenant()),
        TenantLimits(runtime, egress.routes, ConnectionLimits(DEVICE)),
        TenantCollisions(runtime, egress.source_nat, egress.report, PortlessFlows()),
        TenantFirewall(runtime, config.egress, egress.routed_networks),
        SpotChecks(runtime, egress.routed_networks, egress.probe_targets, egress.report, EncapsulatedPings(), traffic),
        *([FabricBfd(bird, config.egress.router, runtime.clock)] if config.egress.address is not None else []),
    )


def _extra_controllers(
    config: NodeAgentConfig,
    runtime: AgentRuntime,
    pools: GatewayPoolController,
    bird: Bird,
    sync: SyncSupervisor,
    log: CountingLog,
) -> tuple[Controller, ...]:
    """Create a node's controllers for tenant egress (if configured), conntrack sync, drills and forwarding checks."""
    egress = _egress_controllers(config, pools, bird, sync, log)
    tenants = [controller for controller in egress if isinstance(controller, TenantEgress)]

    def tenant_prefixes() -> tuple[str, ...]:
        return tuple(block for controller in tenants for block in controller.tenant_prefixes())

    def network_gateways() -> list[GatewayEgress]:
        return [spec for controller in tenants for spec in controller.persisted.state.gateways.values()]

    conntrack_sync = ConntrackSyncController(
        runtime,
        config.lan,
        config.marks.mask,
        pools.lan.device,
        pools.lan.own_addresses,
        tenant_prefixes,
        sync,
        lambda: pools.state,
        lambda: pools.lan.address,
        on_link_only=bool(config.allowed_targets),
        translation_log=lambda: translation_log_config(config, network_gateways(), pools.state.base.tunnels),
    )
    drill = Drill(runtime, pools.devices, silence.block, silence.unblock)
    backend_names = BackendNames(config, pools)
    devices = _backend_devices(config, pools, backend_names)
    ports = PortForwards(config, pools, backend_names.resolved, backend_names.forwards_of, devices.refusal)
    replacement = ProxyReplacement(config, pools, KubeProxy(), has_ingress_program)
    filters = replacement, GatewayTunnelFilter(config, pools, lambda: ports.active, lambda: replacement.translating)
    fragmenter = Fragmenter(ProbeNamespace())
    replies = RedirectedReplies(config, pools, fragmenter, lambda: replacement.translating, has_ingress_program)
    path_controller = PathController(
        runtime,
        Inspector(
            runtime.clock, edge=False, group=DeviceGroup.TUNNELS, needs_requests=pools.check_context.clients.is_watching
        ),
        lambda: (
            pools.state,
            pools.lan.device() if sync.status() else None,
            ports.active,
            frozenset(pools.lan.own_addresses()),
            pools.lan.address,
            pools.lan.silent_targets(),
            {block: spec.addresses for spec in network_gateways() for block in spec.inner},
        ),
        lambda state: layout.gateway_layout(config, *state),
        lambda: ports.active,
    )
    for controller in tenants:
        controller.path_faults = path_controller.faults
    session_addresses = SessionAddresses(runtime, config, pools, sync.heartbeat)
    routed_ports = RoutedPorts(config, pools, session_addresses, lambda: ports.active)
    outbound = OutboundSources(config, pools, routed_ports.explains)
    return_routes = HostedServices(config, pools, session_addresses), ReturnRoutes(config, pools, session_addresses)
    routed = routed_ports, outbound, GatewayPods(config, pools), *return_routes
    reply_guard = ReplyGuard(config, pools, lambda: (ports.active, ports.local))
    lost = LostConnections(config, pools, lambda: ports.nat_ports, probe_source)
    forwarding = backend_names, devices, ports, reply_guard, NoIpv4Route(pools, probe_source), lost, *filters
    return (*egress, conntrack_sync, drill, *forwarding, replies, path_controller, session_addresses, *routed)


def session_sync(config: NodeAgentConfig, certificate: str = "") -> SyncSupervisor:
    key_file = str(config.wireguard.private_key_file.absolute())
    # A rebuild has the same source, but a newer Python and OpenSSL.
    version = f"{VERSION} {build.package}" if (build := read_build()) and build.package else VERSION
    return SyncSupervisor(config.run_dir / "sessions", BootClock(), version, key_file, certificate)
