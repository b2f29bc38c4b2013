"""What both agents share: the host's resources, the etcd session, and serving until a signal arrives."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

from birdctl.apply import Applier
from birdctl.client import BirdClient
from birdctl.commands import Bird
from dataplane.errors import FeatureMissing
from dataplane.host.atomic_file import write_for_bird
from dataplane.host.sysctl import NET, Sysctls, SysctlStore
from dataplane.kernel import LinuxKernel
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.removals import RemovalMonitor
from dataplane.nft.path_table import Handshakes
from dataplane.nft.table import Nft
from dataplane.wireguard.kernel import KernelWireGuard, has_userspace_tunnels, kernel_has_wireguard
from dataplane.wireguard.keys import ensure_private_key
from dataplane.wireguard.port import WireGuard
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.records import AgentRecord
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.store_session import StoreSession
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.sections import AgentConfig
from orchestrator.daemons.agent_socket import agent_socket
from orchestrator.daemons.duplicates import run_unless_duplicate
from orchestrator.edge.journal import journal_path
from orchestrator.gateway.state import NODE_STATE
from orchestrator.monitor.clients.controller import ClientGuard
from orchestrator.monitor.clients.reporting import client_metrics
from orchestrator.monitor.metrics import CountingLog
from orchestrator.process import routing_state
from orchestrator.process.admin_client import AdminError
from orchestrator.process.clock import BootClock
from orchestrator.process.container import gateway_pod
from orchestrator.process.exposition import CallbackCollector
from orchestrator.process.hardening import make_folder
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.http import HttpServer, RouteHandler
from orchestrator.process.instance import Instance
from orchestrator.process.log import log_event
from orchestrator.process.network_lock import lock_network
from orchestrator.process.process import new_id, tune_gc, wait_first
from orchestrator.process.registry import common_metrics, conntrack_metrics
from orchestrator.process.state_file import load_or_reset
from orchestrator.process.store_identity import STORE_STATE, load_store_identity
from orchestrator.store.connect import slow_watch
from orchestrator.store.discovery import follow_members
from orchestrator.store.etcd.client import EtcdStore
from orchestrator.store.known_members import member_name
from orchestrator.store.port import Store
from orchestrator.store.schema.keys import Keys
from orchestrator.store.session.heartbeat import HeartbeatWriter
from orchestrator.store.session.lease import LeaseSession
from orchestrator.store.session.registration import Registration
from orchestrator.tasks.idle import Pace

if TYPE_CHECKING:  # an agent does not load the other role's controller
    from orchestrator.edge.controller import EdgePoolController
    from orchestrator.gateway.controller import GatewayPoolController


EDGE_STATE, EGRESS_STATE = "edge.json", "egress.json"
BIRD_TIMEOUT_S = 1.0
STATE_LOST = "the state on disk was damaged: leaving the kernel and BIRD unchanged until desired state arrives"
"""Logged after losing the state file. Nothing is pruned, and an edge waits for the leader to issue a higher epoch."""

BACKEND_DEVICES = "backend-devices.json"
EDGE_FILTERS = "filters.json"
"""Only one agent writes this state file and `BACKEND_DEVICES`, but both need their paths."""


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
        return UserspaceWireGuard(netlink, namespace, in_pod=bool(gateway_pod()))
    if await kernel_has_wireguard(netlink, f"{prefix}test"):
        kernel = KernelWireGuard(netlink, namespace)
        if backend == "kernel" or not await has_userspace_tunnels(netlink, kernel, prefix):
            return kernel
        await kernel.close()
    if backend == "kernel":
        raise FeatureMissing("this kernel has no WireGuard: load the module, or set wireguard.backend to userspace")
    return UserspaceWireGuard(netlink, namespace, in_pod=bool(gateway_pod()))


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
    kernel = LinuxKernel(netlink, Nft(generation=Handshakes().generation), sysctls(config))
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
    pace: Pace | None = None,
) -> StoreSession:
    """Create the agent's etcd session. Its lease is renewed only while the agent's loop makes progress.

    `is_stateless` returns True if the agent has no persisted state. Without a `pace` it is never idle.
    """
    role = describe().role
    keys = Keys(config.etcd.prefix)
    lease = config.lease
    session = LeaseSession(
        store,
        clock,
        lease.ttl_ms,
        lease.renew_every_ms,
        lambda: runtime.progress,
        pace=pace,
        can_fail_over=lambda: isinstance(store, EtcdStore) and store.can_fail_over,
    )
    key = keys.heartbeat(role, config.name)
    heartbeat = HeartbeatWriter(
        store, key, clock, lease.heartbeat_every_ms, session, lambda: runtime.progress, pace=pace
    )
    slow_watch(store, keys.desired_prefix(role, config.name), heartbeat.pace)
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
        pace=pace if lease.allows_idle else None,
    )
    if host is not None:
        registration.host_warnings = lambda: host.warnings
        registration.configured = lambda: host.capabilities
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


def saved_state[T](log: CountingLog, read: Callable[[T], T], default: T, *files: Path) -> T:
    """Return `read(default)`. If the `files` are damaged, set them aside, log that and return `default`."""
    state, lost = load_or_reset(partial(read, default), default, *files)
    if lost:
        log(STATE_LOST, lost=lost)
    return state


async def serve(
    config: AgentConfig,
    ended: Callable[[], Coroutine[object, object, object]],
    pools: EdgePoolController | GatewayPoolController,
    parts: HostResources,
    store: EtcdStore,
    monitor: HostMonitor,
    registry: CollectorRegistry,
    handler: RouteHandler | None = None,
) -> None:
    """Run the agent with its admin socket and HTTP server until `ended` returns or the agent fails."""
    runtime = pools.runtime
    not_ready = partial(unready_reason, runtime)
    registry.register(CallbackCollector(partial(common_metrics, config.etcd)))
    registry.register(CallbackCollector(conntrack_metrics))
    if guard := runtime.controller_of(ClientGuard):
        registry.register(CallbackCollector(partial(client_metrics, guard.reports, on_edge=runtime.role == "edge")))
    http = HttpServer(config.http.listen, registry, not_ready, BootClock(), handler) if config.http.listen else None
    admin = agent_socket(config, pools, partial(unready_reasons, runtime), lambda: monitor.warnings)
    running = [asyncio.create_task(run_unless_duplicate(runtime, config, store), name="agent")]
    running.append(asyncio.create_task(monitor.run(runtime.clock, lambda: runtime.pace.is_idle), name="host warnings"))
    if config.etcd.discover:
        own, info = member_name(config.name), structlog.get_logger().info
        discovery = follow_members(store, config.state_dir, runtime.clock, info, runtime.pace, own)
        running.append(asyncio.create_task(discovery, name="etcd discovery"))
    try:
        try:
            await admin.start()
        except AdminError as error:  # the socket is optional; keep the agent running
            structlog.get_logger().warning("admin socket unavailable", reason=str(error))
        if http is not None:
            await http.start()
        tune_gc()
        await wait_first(asyncio.create_task(ended(), name="signal"), *running)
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


def state_files(config: AgentConfig) -> tuple[Path, ...]:
    edge, *others = (config.state_dir / name for name in (EDGE_STATE, NODE_STATE, EGRESS_STATE, STORE_STATE))
    return (
        edge,
        journal_path(edge),
        config.state_dir / BACKEND_DEVICES,
        config.state_dir / EDGE_FILTERS,
        config.state_dir / routing_state.FILE,
        *others,
    )
