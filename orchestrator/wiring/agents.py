"""Assembles and runs the edge agent and the node agent."""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

import structlog
from prometheus_client import CollectorRegistry

from birdctl import names
from birdctl.apply import Applier
from birdctl.client import BirdClient
from birdctl.commands import Bird
from dataplane.conntrack.identity import TlsIdentity
from dataplane.errors import FeatureMissing
from dataplane.host.atomic_file import write_for_bird
from dataplane.host.sysctl import NET, Sysctls, SysctlStore
from dataplane.kernel import LinuxKernel
from dataplane.nft import silence
from dataplane.nft.counters import PrefixCounters, edge_counts, gateway_counts
from dataplane.nft.table import Nft
from dataplane.probe.kube_proxy import KubeProxy
from dataplane.probe.lan import LanProbe
from dataplane.probe.pods import PodProbe
from dataplane.probe.responder import ProbeNamespace
from dataplane.rtnetlink.netlink import Netlink
from dataplane.rtnetlink.removals import RemovalMonitor
from dataplane.wireguard.kernel import KernelWireGuard, has_userspace_tunnels, kernel_has_wireguard
from dataplane.wireguard.keys import ensure_private_key, parking_key, read_private_key
from dataplane.wireguard.port import WireGuard
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.health.features import PER_FAMILY_HEALTH
from fsm.records import AgentRecord
from orchestrator.agents.controller import Controller
from orchestrator.agents.edge.controller import EdgePoolController
from orchestrator.agents.edge.journal import EdgeJournal, journal_path
from orchestrator.agents.edge.owner_notices import OwnerNotices
from orchestrator.agents.edge.port_mappings import PortMappings
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.metrics import CountingLog
from orchestrator.agents.node.cluster import ClusterChecks
from orchestrator.agents.node.conntrack_sync import ConntrackSyncController
from orchestrator.agents.node.controller import GatewayPoolController
from orchestrator.agents.node.drill import Drill
from orchestrator.agents.node.egress import TenantEgress
from orchestrator.agents.node.egress_reload import AttachmentReloader
from orchestrator.agents.node.egress_state import EgressState
from orchestrator.agents.node.forwards import PortForwards
from orchestrator.agents.node.one_way import OneWayTunnels
from orchestrator.agents.node.session_addresses import SessionAddresses
from orchestrator.agents.node.standby import StandbyQuery
from orchestrator.agents.node.state import NODE_STATE, NodeState
from orchestrator.agents.path import layout
from orchestrator.agents.path.controller import PathController
from orchestrator.agents.path.inspector import Inspector
from orchestrator.agents.runtime import AgentRuntime
from orchestrator.agents.store_session import StoreSession
from orchestrator.agents.telemetry.meter import Meter
from orchestrator.agents.telemetry.traffic import TrafficCounters
from orchestrator.agents.telemetry.tunnels import TunnelMonitor
from orchestrator.agents.tunnel_guard import TunnelGuard
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.egress import Egress
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig, Etcd
from orchestrator.daemon.admin_client import AdminError
from orchestrator.daemon.clock import BootClock, wall_ms
from orchestrator.daemon.hardening import make_folder
from orchestrator.daemon.host_warnings import HostMonitor
from orchestrator.daemon.http import TEXT, HttpServer, Reply, RouteHandler
from orchestrator.daemon.instance import Instance
from orchestrator.daemon.log import log_event
from orchestrator.daemon.metric_families import CallbackCollector
from orchestrator.daemon.network_lock import lock_network
from orchestrator.daemon.process import DONE, VERSION, new_id, shutdown_event, tune_gc, wait_first
from orchestrator.daemon.registry import common_metrics, conntrack_metrics, registry_of
from orchestrator.daemon.sharing import SyncSupervisor
from orchestrator.daemon.state_file import load, load_or_reset, save
from orchestrator.daemon.store_identity import STORE_STATE, load_store_identity
from orchestrator.store.connect import certificate_expiry_ms, open_store
from orchestrator.store.discovery import follow_members
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import Registration
from orchestrator.wiring.agent_socket import agent_socket
from orchestrator.wiring.duplicates import run_unless_duplicate
from orchestrator.wiring.metrics import edge_metrics_of, gateway_metrics_of

T = TypeVar("T")
EDGE_STATE, EGRESS_STATE = "edge.json", "egress.json"
CERTIFICATE_POLL_S = 0.25
BIRD_TIMEOUT_S, ROUTE_LISTING_TIMEOUT_S = 1.0, 5.0
STATE_LOST = "the state on disk was damaged: leaving the kernel and BIRD unchanged until desired state arrives"
"""Logged after losing the state file. Nothing is pruned, and an edge waits for the leader to issue a higher epoch."""


@dataclass(slots=True)
class HostResources:
    """The local resources an agent manages: identity, kernel, WireGuard and BIRD."""

    instance: Instance
    network_lock: int
    """File descriptor that holds the network namespace lock."""
    public_key: str
    kernel: LinuxKernel
    wireguard: WireGuard
    bird: Bird
    applier: Applier


def sysctls(config: AgentConfig) -> Sysctls:
    """Return a sysctl writer that saves the original values, so that cleanup can restore them."""
    net_dir = config.net_sysctl_dir if isinstance(config, NodeAgentConfig) else NET
    return Sysctls(store=SysctlStore(config.state_dir / "sysctls.json"), net_dir=net_dir)


async def wireguard_for(config: AgentConfig, netlink: Netlink, namespace: str | None = None) -> WireGuard:
    """Return the configured WireGuard backend. `netlink` must be bound to `namespace`.

    `auto` prefers the kernel, unless wireguard-go tunnels already exist: loading the module later must not destroy
    them.
    """
    backend, prefix = config.wireguard.backend, config.wireguard.interface_prefix
    if backend == "userspace":
        return UserspaceWireGuard(netlink, namespace)
    if await kernel_has_wireguard(netlink, f"{prefix}test"):
        kernel = KernelWireGuard(netlink, namespace)
        if backend == "kernel" or not await has_userspace_tunnels(netlink, kernel, prefix):
            return kernel
        await kernel.close()
    if backend == "kernel":
        raise FeatureMissing("this kernel has no WireGuard: load the module, or set wireguard.backend to userspace")
    return UserspaceWireGuard(netlink, namespace)


async def acquire_host(config: AgentConfig, clock: BootClock) -> HostResources:
    """Lock the state directory and network namespace against a second agent, and return the host's resources.

    This loads or creates the WireGuard key, and creates the kernel, WireGuard and BIRD clients.
    """
    instance, network_lock = Instance(config.state_dir, new_id), lock_network()
    key = ensure_private_key(config.wireguard.private_key_file)
    make_folder(config.bird.config_dir)
    netlink = Netlink()
    bird = Bird(BirdClient(config.bird.socket, timeout_s=BIRD_TIMEOUT_S))
    files = config.bird
    applier = Applier(
        bird, clock, config_file=files.config_file, announce_file=files.announce_file, write=write_for_bird
    )
    kernel = LinuxKernel(netlink, Nft(), sysctls(config))
    wireguard = await wireguard_for(config, netlink)
    return HostResources(instance, network_lock, key.public, kernel, wireguard, bird, applier)


def attach_store_session(
    config: AgentConfig,
    store: Store,
    clock: BootClock,
    describe: Callable[[], AgentRecord],
    runtime: AgentRuntime,
    is_stateless: Callable[[], bool] = lambda: False,
    host: HostMonitor | None = None,
) -> StoreSession:
    """Create the agent's etcd session. Its lease is renewed only while the agent's loop makes progress.

    `is_stateless` returns True if the agent has no persisted state.
    """
    role = describe().role
    keys = Keys(config.etcd.prefix)
    lease = config.lease
    session = LeaseSession(store, clock, lease.ttl_ms, lease.renew_every_ms, lambda: runtime.progress)
    key = keys.heartbeat(role, config.name)
    heartbeat = HeartbeatWriter(store, key, clock, lease.heartbeat_every_ms, session, lambda: runtime.progress)
    identity = load_store_identity(config.state_dir, keys, keys.desired_prefix(role, config.name), is_stateless)
    registration = Registration(
        store=store,
        keys=keys,
        clock=clock,
        session=session,
        role=role,
        name=config.name,
        describe=describe,
        log=log_event,
        store_identity=identity,
    )
    if host is not None:
        registration.host_warnings = lambda: host.warnings
    runtime.store_session = StoreSession(
        store=store,
        keys=keys,
        clock=clock,
        lease=session,
        heartbeat=heartbeat,
        registration=registration,
        role=role,
        name=config.name,
        on_desired=runtime.on_desired,
    )
    return runtime.store_session


def create_runtime(
    role: str, config: AgentConfig, parts: HostResources, clock: BootClock, log: CountingLog
) -> AgentRuntime:
    return AgentRuntime(
        role=role,
        name=config.name,
        instance=parts.instance.id,
        keys=Keys(config.etcd.prefix),
        clock=clock,
        kernel=parts.kernel,
        applier=parts.applier,
        removals=RemovalMonitor(config.wireguard.interface_prefix),
        log=log,
    )


def _saved_state(log: CountingLog, read: Callable[[T], T], default: T, *files: Path) -> T:
    """Return `read(default)`. If the `files` are damaged, set them aside, log that and return `default`."""
    state, lost = load_or_reset(partial(read, default), default, *files)
    if lost:
        log(STATE_LOST, lost=lost)
    return state


async def edge_main(config: EdgeAgentConfig) -> int:
    """Run an edge agent until a signal arrives. Routes and tunnels stay installed after it exits."""
    stop, clock, log = shutdown_event(), BootClock(), CountingLog(log_event)
    parts = await acquire_host(config, clock)
    path = config.state_dir / EDGE_STATE
    journal = EdgeJournal(path)
    state = _saved_state(log, journal.load, EdgeState(""), path, journal_path(path))
    if not state.parking_key:
        state = EdgeState(parking_key())
        journal.save(state)
    monitor = Bird(BirdClient(config.bird.socket, timeout_s=BIRD_TIMEOUT_S, read_only=True))
    reader = Bird(BirdClient(config.bird.socket, timeout_s=ROUTE_LISTING_TIMEOUT_S, read_only=True))
    runtime = create_runtime("edge", config, parts, clock, log)
    runtime.tunnel_guard = TunnelGuard(state.base.tunnels, edge=True)
    pools = EdgePoolController(
        runtime,
        config=config,
        wireguard=parts.wireguard,
        session_reader=monitor,
        state=state,
        save=journal.save,
        route_reader=reader,
    )
    path_controller = PathController(
        runtime, Inspector(clock, edge=True), lambda: pools.state, partial(layout.edge_layout, config)
    )
    runtime.controllers = (pools, OwnerNotices(config, pools), PortMappings(config, pools), path_controller)
    runtime.controllers += _edge_telemetry(config, pools)
    store = open_store(config.etcd, clock)
    host = HostMonitor(config, wall_ms, store.status)

    def describe() -> AgentRecord:
        highest = pools.readings().fence.reserved_epoch
        record = AgentRecord(config.name, "edge", parts.instance.id, VERSION, parts.public_key, highest_epoch=highest)
        expiry_ms = certificate_expiry_ms(config.etcd)
        return replace(record, capabilities=(PER_FAMILY_HEALTH,), certificate_ends_ms=expiry_ms)

    attach_store_session(config, store, clock, describe, runtime, lambda: not pools.state.fence.floor, host)
    log("started", version=VERSION, instance=parts.instance.id)
    await _serve(config, stop, pools, parts, store, host, registry_of(edge_metrics_of(pools, log.counts)))
    return DONE


def _edge_telemetry(config: EdgeAgentConfig, controller: EdgePoolController) -> tuple[Controller, ...]:

    def pools() -> Iterator[tuple[str, Sequence[str]]]:
        accepted = dict(controller.state.fence.pools)
        return ((name, entry.command.prefixes) for name, entry in accepted.items() if not entry.command.deleted)

    meter = Meter(PrefixCounters(edge_counts(config.wireguard.interface_prefix)), controller.runtime.clock)
    bird = Bird(BirdClient(config.bird.socket, timeout_s=BIRD_TIMEOUT_S, read_only=True))
    return TrafficCounters(controller.runtime, meter, pools), TunnelMonitor(controller, bird, wall_ms)


def _gateway_telemetry(config: NodeAgentConfig, pools: GatewayPoolController) -> Controller:
    meter = Meter(PrefixCounters(gateway_counts(config.wireguard.interface_prefix)), pools.runtime.clock)
    return TrafficCounters(pools.runtime, meter, lambda: ((n, p.prefixes) for n, p in pools.pools().items()))


async def node_main(config: NodeAgentConfig, config_file: Path | None = None) -> int:
    """Run a node agent until a signal arrives. With `shutdown: drain` it hands its pools over before it exits."""
    stop, clock, log = shutdown_event(), BootClock(), CountingLog(log_event)
    if not await _wait_for_certificate(config.etcd, stop, clock):
        return DONE
    parts = await acquire_host(config, clock)
    path = config.state_dir / NODE_STATE
    state = _saved_state(log, partial(load, path, NodeState), NodeState(), path)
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
    runtime.controllers = (pools, *_extra_controllers(config, runtime, pools, parts.bird, sync, log), standby)
    runtime.controllers += (ClusterChecks(runtime, KubeProxy(), PodProbe(clock), pools.report),)
    runtime.controllers += (_gateway_telemetry(config, pools), OneWayTunnels(runtime, pools.tunnels, parts.bird))
    store = open_store(config.etcd, clock)
    host = HostMonitor(config, wall_ms, store.status)

    def describe() -> AgentRecord:
        record = AgentRecord(config.name, "node", parts.instance.id, VERSION, parts.public_key, pools.lan_address)
        return replace(record, sync_certificate=certificate, certificate_ends_ms=certificate_expiry_ms(config.etcd))

    attach_store_session(config, store, clock, describe, runtime, host=host)
    egress = runtime.controller_of(TenantEgress)
    if egress is not None and config_file is not None:
        runtime.controllers += (AttachmentReloader(runtime, config_file, config, egress.set_attachments),)
    networks = egress.networks if egress is not None else ()
    registry = registry_of(gateway_metrics_of(pools, sync.status, networks))
    log("started", version=VERSION, instance=parts.instance.id)
    await _serve(config, stop, pools, parts, store, host, registry, partial(_standby_page, runtime, standby))
    return DONE


async def _wait_for_certificate(etcd: Etcd, stop: asyncio.Event, clock: BootClock) -> bool:
    """Wait for a client certificate that enrolment has yet to write into its folder. Returns False on a signal."""
    if etcd.cert is not None and etcd.cert.parent.is_dir() and not etcd.cert.exists():
        structlog.get_logger().warning("waiting for the certificate", file=str(etcd.cert))
        while not etcd.cert.exists() and not stop.is_set():
            await clock.sleep(CERTIFICATE_POLL_S)
    return not stop.is_set()


async def _standby_page(runtime: AgentRuntime, standby: StandbyQuery, path: str, _: Mapping[str, str]) -> Reply | None:
    """Serve /standbyz, which succeeds once the leader has counted this process as a standby for all its pools."""
    if path != "/standbyz":
        return None
    if reason := standby.pending_reason():
        return Reply(503, TEXT, "; ".join(filter(None, (reason, unready_reason(runtime)))).encode() + b"\n")
    return Reply(200, TEXT, b"standby\n")


async def _fabric_session_up(bird: Bird, config: Egress) -> bool:
    """Return True if the BGP session to the fabric router is up, or none is configured. Raises BirdError."""
    return config.address is None or any(row.name == names.FABRIC and row.up for row in await bird.protocols())


def _extra_controllers(
    config: NodeAgentConfig,
    runtime: AgentRuntime,
    pools: GatewayPoolController,
    bird: Bird,
    sync: SyncSupervisor,
    log: CountingLog,
) -> tuple[Controller, ...]:
    """Create a node's controllers for tenant egress (if configured), conntrack sync, drills and forwarding checks."""
    tenants: tuple[TenantEgress, ...] = ()
    if config.egress is not None:
        path = config.state_dir / EGRESS_STATE
        state = _saved_state(log, partial(load, path, EgressState), EgressState(), path)
        fabric, full_size = (
            LanProbe(runtime.clock, source=config.egress.address, device=config.egress.interface, packet_bytes=size)
            for size in (None, config.egress.mtu)
        )
        save_state, read_session = partial(save, path), partial(_fabric_session_up, bird, config.egress)
        egress = TenantEgress(
            runtime, config.egress, pools.uplink, fabric, full_size, read_session, sync.status, state, save_state
        )
        tenants = (egress,)

    def tenant_prefixes() -> tuple[str, ...]:
        return tuple(block for controller in tenants for block in controller.tenant_prefixes())

    conntrack_sync = ConntrackSyncController(
        runtime,
        config.lan,
        config.marks.mask,
        pools.lan_device,
        pools.own_addresses,
        tenant_prefixes,
        sync,
        lambda: pools.state,
        lambda: pools.lan_address,
    )
    drill = Drill(runtime, pools.devices, silence.block, silence.unblock)
    ports = PortForwards(config, pools)
    path_controller = PathController(
        runtime,
        Inspector(runtime.clock, edge=False),
        lambda: (
            pools.state,
            pools.lan_device() if sync.status() else None,
            ports.active,
            frozenset(pools.own_addresses()),
            pools.lan_address,
        ),
        lambda state: layout.gateway_layout(config, *state),
    )
    session_addresses = SessionAddresses(runtime, config, pools, sync.heartbeat)
    return (*tenants, conntrack_sync, drill, ports, path_controller, session_addresses)


def session_sync(config: NodeAgentConfig, certificate: str = "") -> SyncSupervisor:
    key_file = str(config.wireguard.private_key_file.absolute())
    return SyncSupervisor(config.run_dir / "sessions", BootClock(), VERSION, key_file, certificate)


async def _serve(
    config: AgentConfig,
    stop: asyncio.Event,
    pools: EdgePoolController | GatewayPoolController,
    parts: HostResources,
    store: EtcdStore,
    monitor: HostMonitor,
    registry: CollectorRegistry,
    handler: RouteHandler | None = None,
) -> None:
    """Run the agent with its admin socket and HTTP server until `stop` is set or the agent fails."""
    runtime = pools.runtime
    not_ready = partial(unready_reason, runtime)
    registry.register(CallbackCollector(partial(common_metrics, config.etcd)))
    registry.register(CallbackCollector(conntrack_metrics))
    http = HttpServer(config.http.listen, registry, not_ready, BootClock(), handler) if config.http.listen else None
    admin = agent_socket(config, pools, partial(unready_reasons, runtime), lambda: monitor.warnings)
    running = [asyncio.create_task(run_unless_duplicate(runtime, config, store), name="agent")]
    running.append(asyncio.create_task(monitor.run(runtime.clock), name="host warnings"))
    if config.etcd.discover:
        discovery = follow_members(store, config.state_dir, runtime.clock, structlog.get_logger().info)
        running.append(asyncio.create_task(discovery, name="etcd discovery"))
    try:
        try:
            await admin.start()
        except AdminError as error:  # the socket is optional; keep the agent running
            structlog.get_logger().warning("admin socket unavailable", reason=str(error))
        if http is not None:
            await http.start()
        tune_gc()
        await wait_first(asyncio.create_task(_shut_down(config, stop, pools), name="signal"), *running)
    finally:
        if http is not None:
            await http.close()
        await admin.close()
        await parts.wireguard.close()
        await parts.kernel.close()
        await store.close()
        parts.instance.close()


def unready_reasons(runtime: AgentRuntime) -> list[str]:
    """Return one message for each reason why the agent is not ready."""
    refusal = runtime.store_session.refusal if runtime.store_session is not None else ""
    return [text for text in (*runtime.problems.messages(), refusal) if text]


def unready_reason(runtime: AgentRuntime) -> str:
    """Return why the agent is not ready, for /readyz, or an empty string if it is."""
    refusal = runtime.store_session.refusal if runtime.store_session is not None else ""
    return "; ".join(text for text in (runtime.unready_reason(), refusal) if text)


async def _shut_down(
    config: AgentConfig, stop: asyncio.Event, pools: EdgePoolController | GatewayPoolController
) -> None:
    await stop.wait()
    if isinstance(pools, GatewayPoolController) and isinstance(config, NodeAgentConfig) and config.shutdown == "drain":
        stop.clear()  # a second signal aborts the handover
        again = asyncio.create_task(stop.wait(), name="second signal")
        drain = asyncio.create_task(_drain(pools, config.linger_ms), name="leave")
        await asyncio.wait({again, drain}, return_when=asyncio.FIRST_COMPLETED)
        again.cancel()
        drain.cancel()


async def _drain(pools: GatewayPoolController, linger_ms: int) -> None:
    await pools.drain()
    await pools.runtime.clock.sleep(linger_ms / 1000)


def state_files(config: AgentConfig) -> tuple[Path, ...]:
    edge, *others = (config.state_dir / name for name in (EDGE_STATE, NODE_STATE, EGRESS_STATE, STORE_STATE))
    return edge, journal_path(edge), *others
