"""The edge's pool controller: monitors the gateways and routes each pool to the gateway that owns it.

A pool moves in one of two ways, and both write to the kernel at once instead of waiting for a reconcile pass:

- A BGP session or a probe fails. `observe` starts the failover that the leader planned in advance (`failover`).
- The leader names a new owner. `_command_loop` applies its command (`commands`).

Either way, `reporting` then tells the leader.

A pool is a set of public prefixes that move together. `state.fence` holds the command in force for each pool, and
rejects commands with an older epoch. `state.base` is the tunnel config.

BIRD exports the gateways' routes to the *signal table*, a kernel table that forwards nothing and only shows which
sessions are up. To revoke a gateway's prefix, it is *parked*: given to a dummy WireGuard peer with `parking_key`.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial

from birdctl.commands import Bird
from dataplane.rtnetlink.events import RouteChange, RouteEvents
from dataplane.wireguard.port import WireGuard
from fsm.keys import DesiredKey
from fsm.records import EdgePool, TunnelConfig
from orchestrator.agents.controller import Controller, DesiredState
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.bgp_sessions import BgpSessions
from orchestrator.agents.edge.commands import TICK_S, CommandQueue
from orchestrator.agents.edge.failover import FailoverExecutor
from orchestrator.agents.edge.health import HealthMonitor
from orchestrator.agents.edge.moves import PoolMover, PoolUpdate
from orchestrator.agents.edge.orphans import PoolRemover
from orchestrator.agents.edge.reporting import Reporter
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tasks import Tasks
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.families import disabled_ipv6
from orchestrator.agents.persistence import PersistedState
from orchestrator.agents.problems import REJECTED_ON_DISK
from orchestrator.agents.readings import EdgeReadings
from orchestrator.agents.runtime import AgentRuntime
from orchestrator.agents.validation import check_pool, validate_fence
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode

RETRY_S = 0.2


class EdgePoolController(Controller):
    """The edge controller that routes each pool to the gateway that owns it."""

    types = frozenset({"pool"})

    def __init__(
        self,
        runtime: AgentRuntime,
        *,
        config: EdgeAgentConfig,
        wireguard: WireGuard,
        session_reader: Bird,
        state: EdgeState,
        save: Callable[[EdgeState], None],
        route_reader: Bird | None = None,
    ) -> None:
        """Create the controller from the edge's persisted `state`, which `save` must write durably.

        `session_reader` is a separate BIRD connection, so that session polls do not queue behind other commands.
        `route_reader` is a third one, for long listings of routes.
        """
        self.runtime, self._config, self._problems, clock = runtime, config, runtime.problems, runtime.clock
        self.persisted = PersistedState(self._validated(state), save, runtime.problems)
        self._tasks = Tasks(runtime)
        self._steering = Steering(wireguard, runtime.kernel.netlink, clock, config.tables.main, state.parking_key)
        self.route_events = RouteEvents(config.tables.signal, self._on_route, self._report_all)
        self.sessions = BgpSessions(session_reader, clock, self._on_session)
        self.health = HealthMonitor(config, clock, self.sessions, self.observe)
        self.tunnels = Tunnels(config, wireguard, state.parking_key, state.endpoints)
        self.moves = PoolMover(
            steering=self._steering,
            tunnels=self.tunnels,
            clock=clock,
            kernel_lock=runtime.kernel_lock,
            state=lambda: self.state,
            spawn=self._tasks.start,
            on_parked=self._on_moved,
        )
        self.command_queue = CommandQueue(
            persisted=self.persisted,
            moves=self.moves,
            kernel_lock=runtime.kernel_lock,
            clock=clock,
            begin_moves=self._begin_moves,
            log=runtime.log,
        )
        self.reporter = Reporter(
            runtime=runtime,
            persisted=self.persisted,
            tunnels=self.tunnels,
            moves=self.moves,
            health=self.health,
            route_events=self.route_events,
            bird=route_reader or session_reader,
            tasks=self._tasks,
            is_busy=lambda: bool(self.failovers.running),
        )
        self.failovers: FailoverExecutor = FailoverExecutor(
            runtime, self.persisted, self._steering, self.tunnels, self.moves, self.health, self.reporter, self._tasks
        )
        self._remover = PoolRemover(runtime, self.persisted, self.command_queue, self.moves)
        self._desired = edge_state.DesiredStateCache(config)
        self.check_new_pool: Callable[[EdgePool], None] = lambda pool: None
        """Raises ValueError for a pool that this host must not route."""
        self._applied_config: TunnelConfig | None = None
        self._synced = False
        """Whether a tunnel config has arrived from the store. Without any desired state, nothing may be removed."""

    @property
    def progress(self) -> int:
        return self.command_queue.progress

    @property
    def state(self) -> EdgeState:
        return self.persisted.state

    # ---- a gateway fails -------------------------------------------------------------------------------------------

    def _on_route(self, change: RouteChange) -> None:
        """Handle a route that BIRD added or deleted. That is the earliest sign of a BGP session's failure."""
        self.runtime.reconcile_soon = True  # other kernel state may have changed too
        self.sessions.on_route(change)
        self.reporter.announcements.on_change(change.prefix)

    def _on_session(self, gateway: str) -> None:
        self.reporter.poller.session_changed(gateway)
        self.observe()

    def observe(self) -> None:
        """Evaluate every gateway's health, fail over the pools of dead gateways, and publish the edge's report."""
        observations = self.health.observations(self.tunnels.links)
        if self._tasks.group is not None:
            self.failovers.start_due(observations)
        if not self.failovers.delays_report():
            self.reporter.report_health(observations)

    # ---- the leader commands ---------------------------------------------------------------------------------------

    def on_update(self, key: DesiredKey, change: Change) -> None:
        """Queue a pool command received from etcd, or record that the pool's etcd key was deleted."""
        if change.value is None:
            self._remover.on_key_deleted(key.name)
            return
        command = decode(change.value, EdgePool, change.key)
        check_pool(command)
        if key.name not in self.state.fence.pools:
            self.check_new_pool(command)
        self.command_queue.add(key.name, command, change.mod_revision)

    async def _command_loop(self) -> None:
        pause_s = TICK_S
        while True:
            idle = not await self.command_queue.wait(pause_s)
            pause_s = RETRY_S  # unless all goes well; a new command interrupts that wait
            with self._problems.capture("commands"):
                if idle:
                    self.reporter.end_outages()
                if not self.command_queue.pending or await self._apply_commands():
                    pause_s = TICK_S
            if idle:
                with self._problems.capture("nexthops"):
                    await self.failovers.prepare(self.command_queue.wake.is_set)

    async def _apply_commands(self) -> bool:
        """Apply the queued pool routing commands and report the results. Returns False if any must be retried."""
        pools, failed = await self.command_queue.apply()
        self.failovers.start_due(self.health.observations(self.tunnels.links))  # the new owner may be dead too
        self._on_moved(pools, ok=not failed)
        return not failed and not self.persisted.error

    def _begin_moves(self, updates: Iterable[PoolUpdate], now: float) -> None:
        self.moves.begin(updates, now, self.health.probes(self.tunnels.links), self.sessions.down_at_s)

    def _on_moved(self, pools: Collection[str], ok: bool) -> None:
        self.reporter.report_pools(pools)
        if not ok:
            self.runtime.wake.set()

    # ---- reconcile passes ------------------------------------------------------------------------------------------

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Persist a changed tunnel config, and drop the pools whose deletion is complete."""
        if tunnel_config is not None:
            self._synced = True
            self._problems.replace_all(REJECTED_ON_DISK, {})
            valid = self._validated_tunnels(tunnel_config, self.state.base)
            # `groups.joined` names the gateway groups that currently include this edge.
            self.persisted.save_async(edge_state.with_tunnel_config(self.state, valid, self.runtime.groups.joined))
            self.runtime.wake.set()
        self._remover.on_batch_end()

    async def prepare(self) -> None:
        """Create the WireGuard tunnels, cache their AllowedIPs and revoke prefixes that no pool has any more."""
        await self.persisted.flush()
        self.persisted.state = edge_state.without_idle_tunnels(self.state)
        tunnel_config = self.state.base
        self._remover.remove_missed()
        await self.tunnels.ensure(tunnel_config)
        if self.tunnels.endpoints != self.state.endpoints:
            self.persisted.save_async(replace(self.state, endpoints=self.tunnels.endpoints))
        if silent := self.tunnels.silent(self.runtime.clock.now()):
            async with self.runtime.kernel_lock:
                await self.tunnels.reset(silent)
        self._problems.replace_all("tunnel", self.tunnels.problems)
        with self._problems.capture("steering"):
            async with self.runtime.kernel_lock:
                in_use = (prefix for pool in edge_state.commands(self.state).values() for prefix in pool.prefixes)
                await self._steering.sync_allowed_ips(self.tunnels.links, self.command_queue.prefixes().union(in_use))
        # BIRD exports the gateways' routes to the signal table, a kernel table that the agent watches for changes.
        # With too many pool prefixes for that (`is_polled`), the agent polls BIRD for them instead.
        if edge_state.is_polled(tunnel_config) and tunnel_config is not self._applied_config:
            self.reporter.poller.set_gateways(tunnel.name for tunnel in tunnel_config.tunnels)
            await self.reporter.poller.poll()  # before the routes leave the signal table, and before the first reports
        self._applied_config = tunnel_config if tunnel_config.tunnels or self._synced else None

    def desired_state(self) -> DesiredState:
        """Return the kernel and BIRD configuration that the edge needs for its tunnels and current pool owners."""
        state = self.state
        if not state.base.tunnels and not self._synced:
            return DesiredState(is_complete=False)
        kernel, bird = self._desired.kernel(state, frozenset(self.tunnels.links)), self._desired.bird(state.base)
        is_complete = self._applied_config is state.base and not self.tunnels.problems
        tables, pending = frozenset({self._config.tables.main}), self.command_queue.prefixes()
        return DesiredState(kernel, tables, bird, pending_prefixes=pending, is_complete=is_complete)

    async def after_apply(self) -> None:
        """Update the set of monitored gateways, and repair pool routes and AllowedIPs that have drifted."""
        tunnel_config = self.state.base
        self.sessions.set_tunnels(tunnel_config.tunnels, self.route_events.routes)
        self.health.configure(tunnel_config)
        if not edge_state.is_polled(tunnel_config):
            self.reporter.poller.set_gateways(())
        dual_stack = (edge_state.device_name(self._config, t) for t in tunnel_config.tunnels if t.edge_ipv6)
        failed_checks = disabled_ipv6(self.runtime.kernel.sysctls, dual_stack)
        self._problems.set_or_clear("ipv6", "".join(check.detail for check in failed_checks))
        await self.audit()

    async def audit(self) -> None:
        """Check that each pool's routes and WireGuard AllowedIPs point at its owner gateway, and repair them if not."""
        async with self.runtime.kernel_lock:
            in_progress = {*self.moves.draining, *self.command_queue.pending}
            commands = edge_state.commands(self.state)
            audited = {pool: command for pool, command in commands.items() if pool not in in_progress}
            await self.moves.audit(audited)
            # This completes the move of a plan that the kernel rejected earlier.
            self.moves.finish(pool for pool in audited if not self.moves.entry_for(pool).error)

    def report(self) -> None:
        """Publish the edge and pool reports once the BGP routes are loaded; until then sessions would look down."""
        if self._tasks.group is not None:
            self._report_all()

    def _report_all(self) -> None:
        self.observe()
        self.reporter.report_pools(self.state.fence.pools)

    def readings(self) -> EdgeReadings:
        return EdgeReadings(self.state.fence, self.health.probes(self.tunnels.links), self.route_events.overruns)

    # ---- starting and stopping -------------------------------------------------------------------------------------

    def _validated(self, state: EdgeState) -> EdgeState:
        """Return the state loaded from disk without its invalid entries, which are reported as problems."""
        valid, errors = validate_fence(state.fence)
        self._problems.replace_all(REJECTED_ON_DISK, errors)
        return replace(state, base=self._validated_tunnels(state.base, TunnelConfig()), fence=valid)

    def _validated_tunnels(self, received: TunnelConfig, before: TunnelConfig) -> TunnelConfig:
        return self.runtime.validate_tunnel_config(received, before, partial(edge_state.device_name, self._config))

    async def setup(self) -> None:
        """Recover unsaved failovers. Retries until that succeeds, since reconciling first would undo them."""
        while True:
            with self._problems.capture("kernel"):
                await self.failovers.recover(self._config)
                return
            await self.runtime.clock.sleep(RETRY_S)

    async def run(self) -> None:
        """Apply pool commands and track BGP sessions until cancelled. Raises if kernel route monitoring fails."""
        await self.route_events.start()
        self.sessions.set_tunnels(self.state.base.tunnels, self.route_events.routes)
        async with asyncio.TaskGroup() as group:
            self._tasks.group = group
            group.create_task(self._command_loop(), name="commands")
            group.create_task(self.sessions.run(), name="sessions")
            group.create_task(self.reporter.announcements.run(), name="announcements")
            group.create_task(self.reporter.poller.run(), name="route polls")
            group.create_task(self.route_events.wait_failed(), name="route events")

    async def close(self) -> None:
        self.route_events.close()
        self.health.close()
        await self.persisted.flush()
        await self.failovers.close()
