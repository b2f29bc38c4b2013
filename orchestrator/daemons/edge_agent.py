"""Assembles and runs the edge agent."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from birdctl.client import BirdClient
from birdctl.commands import Bird
from dataplane.host import atomic_file
from dataplane.host.programs import run
from dataplane.netlink.lookup import RouteLookup
from dataplane.nft.arrivals import Arrivals
from dataplane.nft.client_limits import ClientLimits
from dataplane.nft.counters import PrefixCounters, edge_counts
from dataplane.nft.list_table import ListTable
from dataplane.nft.open_flows import OpenFlows
from dataplane.nft.routing_guard import GuardTable
from dataplane.wireguard.keys import parking_key
from fsm.numbers import DeviceGroup
from fsm.records import AgentRecord, EdgePoolReport, EdgeReport
from fsm.records.finishing import KEEPS_CONNECTIONS
from fsm.records.forwarding import PortMapping
from fsm.shards import SHARDS_CAPABILITY
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import Meter
from orchestrator.agent.routing_guard import RoutingGuard
from orchestrator.agent.tunnel_guard import TunnelGuard
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.daemons.agent_socket import edge_status, etcd_problem, pool_statuses
from orchestrator.daemons.agents import (
    BIRD_TIMEOUT_S,
    EDGE_STATE,
    acquire_host,
    attach_store_session,
    create_runtime,
    saved_state,
    serve,
)
from orchestrator.daemons.metrics import edge_metrics_of, tunnel_telemetry
from orchestrator.edge.address_lists import AddressLists, ListGeneration
from orchestrator.edge.backup_schedule import BackupSchedule
from orchestrator.edge.closed import ClosedPrefixes
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.journal import EdgeJournal, journal_path
from orchestrator.edge.lines import TunnelLines
from orchestrator.edge.loop_guard import LoopGuard
from orchestrator.edge.lost_syns import LostSyns
from orchestrator.edge.offloaded import OffloadedFlows
from orchestrator.edge.outside_check import OutsideCheck
from orchestrator.edge.owner_notices import OwnerNotices
from orchestrator.edge.port_mappings import PortMappings
from orchestrator.edge.resets import LostFlows
from orchestrator.edge.service_probes import ServiceProbes
from orchestrator.edge.spread import ClientSpreader
from orchestrator.edge.state import EdgeState, probe_sources
from orchestrator.edge.tunnel_filter import EdgeTunnelFilter
from orchestrator.migrations.releases import EDGE_CAPABILITIES
from orchestrator.monitor.clients.controller import ClientGuard
from orchestrator.monitor.metrics import CountingLog
from orchestrator.monitor.path.inspector import Inspector, PathController
from orchestrator.monitor.path.served import served_layout
from orchestrator.monitor.telemetry.traffic import TrafficCounters
from orchestrator.monitor.telemetry.tunnels import TunnelMonitor
from orchestrator.process.clock import BootClock, wall_ms
from orchestrator.process.host_warnings import HostMonitor
from orchestrator.process.log import log_event
from orchestrator.process.process import DONE, VERSION, shutdown_event
from orchestrator.process.registry import registry_of
from orchestrator.status.edge_snapshot import INTERVAL_S, EdgeSnapshot, snapshot_file
from orchestrator.status.telemetry import add_local_telemetry
from orchestrator.store.connect import certificate_expiry_ms, open_store
from orchestrator.store.schema.records import decode, encode
from orchestrator.tasks.periodic import Periodic

ROUTE_LISTING_TIMEOUT_S = 5.0


async def edge_main(config: EdgeAgentConfig) -> int:
    """Run an edge agent until a signal arrives. Routes and tunnels stay installed after it exits."""
    stop, clock, log = shutdown_event(), BootClock(), CountingLog(log_event)
    parts = await acquire_host(config, clock)
    path = config.state_dir / EDGE_STATE
    journal = EdgeJournal(path)
    state = saved_state(log, journal.load, EdgeState(""), path, journal_path(path))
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
    inspector = Inspector(clock, edge=True, group=DeviceGroup.TUNNELS)
    lists = AddressLists(config, pools, ListTable())
    mappings = PortMappings(config, pools, lists)
    path_controller = PathController(
        runtime,
        inspector,
        lambda: (pools.state, (*pools.faults(), *mappings.faults(), *runtime.rules.faults)),
        partial(served_layout, config),
        lambda: mappings.public_side().applied,
    )
    guard, lines = _client_guard(pools), TunnelLines(pools, wall_ms)
    mappings.enforces_limits = lambda pool, stated: guard.enforces(pool, stated)
    runtime.controllers = (pools, OwnerNotices(config, pools), guard, _list_generation(config, pools))
    runtime.controllers += (mappings, lists, path_controller, *pools.parts)
    runtime.controllers += (EdgeTunnelFilter(config, pools), ServiceProbes(pools), ClientSpreader(config, pools))
    runtime.controllers += (ClosedPrefixes(pools), *_edge_telemetry(config, pools, lines), EdgeSnapshots(config, pools))
    routing = RoutingGuard(runtime, config, GuardTable(), wall_ms)
    runtime.controllers += (lines, routing, LoopGuard(pools), _outside_check(config, pools, mappings, path_controller))
    prefix = config.wireguard.interface_prefix

    def is_tracking() -> bool:
        return bool(mappings.public_side().applied)

    runtime.controllers += (*_moved_flows(pools, prefix, is_tracking), LostSyns(pools, prefix, is_tracking))
    backups = BackupSchedule(config.etcd, clock, partial(run, "systemctl", "start", "--no-block"))
    runtime.controllers += (backups,)
    runtime.is_vital = lambda controller: controller is pools
    store = open_store(config.etcd, clock)
    host = HostMonitor(
        config,
        wall_ms,
        store.status,
        more=lambda: (
            *inspector.warnings,
            *guard.warnings(),
            *lines.warnings(),
            *backups.warnings,
            *routing.warnings(),
        ),
    )

    def describe() -> AgentRecord:
        highest = pools.readings().fence.reserved_epoch
        record = AgentRecord(config.name, "edge", parts.instance.id, VERSION, parts.public_key, highest_epoch=highest)
        expiry_ms = certificate_expiry_ms(config.etcd)
        capabilities = *EDGE_CAPABILITIES, SHARDS_CAPABILITY, KEEPS_CONNECTIONS
        return replace(record, capabilities=capabilities, certificate_ends_ms=expiry_ms)

    attach_store_session(
        config, store, clock, describe, runtime, lambda: not pools.state.fence.floor, host, runtime.pace
    )
    log("started", version=VERSION, instance=parts.instance.id)
    await serve(config, stop.wait, pools, parts, store, host, registry_of(edge_metrics_of(pools, log.counts)))
    return DONE


def _prefixes(controller: EdgePoolController) -> Iterator[tuple[str, Sequence[str]]]:
    accepted = {name: each for name, each in controller.state.fence.pools.items() if not each.command.shard}
    return ((name, entry.command.prefixes) for name, entry in accepted.items() if not entry.command.deleted)


def _list_generation(config: EdgeAgentConfig, pools: EdgePoolController) -> ListGeneration:
    def mappings() -> list[PortMapping]:
        commands = (each.command for _, each in sorted(pools.state.fence.pools.items()) if each.command.port_mappings)
        return [mapping for each in commands if not (each.shard or each.deleted) for mapping in each.port_mappings]

    def groups() -> dict[str, int]:
        devices = {link.device for link in pools.tunnels.links.values()}
        with closing(RouteLookup()) as lookup:
            return {x.name: x.group for x in lookup.read_links().values() if x.name in devices and x.group is not None}

    return ListGeneration(pools.runtime, config.wireguard.interface_prefix, mappings, groups)


def _client_guard(controller: EdgePoolController) -> ClientGuard:

    def mappings() -> dict[str, Sequence[PortMapping]]:
        commands = ((name, each.command) for name, each in controller.state.fence.pools.items())
        return {name: x.port_mappings for name, x in commands if x.port_mappings and not (x.shard or x.deleted)}

    return ClientGuard(
        controller.runtime,
        ClientLimits(),
        partial(_prefixes, controller),
        wall_ms,
        mappings=mappings,
        exempt=lambda: probe_sources(controller.state.base.tunnels),
    )


def _outside_check(
    config: EdgeAgentConfig, pools: EdgePoolController, mappings: PortMappings, path: Controller
) -> Controller:
    return OutsideCheck(pools, config.wireguard.interface_prefix, mappings.public_side, path.faults, Arrivals())


def _moved_flows(pools: EdgePoolController, prefix: str, is_tracking: Callable[[], bool]) -> tuple[Controller, ...]:
    lost, offloaded = LostFlows(pools, prefix, is_tracking, OpenFlows()), OffloadedFlows(pools)
    lost.on_lost = offloaded.on_lost
    return lost, offloaded


def _edge_telemetry(
    config: EdgeAgentConfig, controller: EdgePoolController, lines: TunnelLines
) -> tuple[Controller, ...]:
    counts = edge_counts(config.wireguard.interface_prefix, DeviceGroup.TUNNELS)
    meter = Meter(PrefixCounters(counts), controller.runtime.clock)
    bird = Bird(BirdClient(config.bird.socket, timeout_s=BIRD_TIMEOUT_S, read_only=True))
    return TrafficCounters(controller.runtime, meter, partial(_prefixes, controller)), TunnelMonitor(
        controller, bird, wall_ms, controller.runtime.pace, lines.source_of
    )


_IDLE_INTERVAL_S = 10.0
"""An agent wakes when it loses etcd."""


class EdgeSnapshots(Controller):
    """The edge controller that writes an `EdgeSnapshot` every second while one of several servers has no etcd."""

    def __init__(self, config: EdgeAgentConfig, pools: EdgePoolController) -> None:
        self._pools = pools
        self._file = snapshot_file(config.run_dir, config.name)

    async def run(self) -> None:
        runtime = self._pools.runtime
        async for _ in Periodic(runtime.clock, INTERVAL_S, runtime.pace, _IDLE_INTERVAL_S, background=True):
            if self._pools.state.base.independent_edges and etcd_problem(runtime):
                with suppress(OSError):  # the orchestrator then says that it knows nothing
                    await self._write()

    async def _write(self) -> None:
        runtime = self._pools.runtime
        prefix = runtime.keys.observed_prefix(runtime.role, runtime.name)
        reports = runtime.store_session.reports.with_prefix(prefix) if runtime.store_session else {}
        commands = self._pools.readings().fence.pools
        problems = list(runtime.problems.messages())
        tunnels = tunnel_telemetry(runtime)
        now_s = runtime.clock.now()

        def write() -> None:
            status = add_local_telemetry(
                edge_status(runtime.name, reports, commands, problems, True), {}, None, tunnels
            )
            edge = decode(reports["base"], EdgeReport)
            snapshot = EdgeSnapshot(now_s, edge, pool_statuses(reports, EdgePoolReport), dict(status))
            atomic_file.write(self._file, encode(snapshot), mode=0o644, durable=False)

        if "base" in reports:
            await asyncio.to_thread(write)

    async def close(self) -> None:
        with suppress(OSError):
            self._file.unlink()
