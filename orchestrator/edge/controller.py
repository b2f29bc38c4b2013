"""The edge's pool controller: monitors the gateways and routes each pool to the gateway that owns it.

A pool moves in one of two ways, and both write to the kernel at once instead of waiting for a reconcile pass:

- A BGP session or a probe fails. `observe` starts the failover that the leader planned in advance (`failover`).
  If the leader decides for several edges, it first waits for that (`fallback`).
- The leader names a new owner. `_command_loop` applies its command (`commands`).

Either way, `reporting` then tells the leader. The periodic work is in `reconciler`. After a planned move, `keeper`
leaves the open connections with the gateway that answered them.

Long before a failover, `detours` sends the new connections of a silent owner to a standby, on the edge's own word.

A pool is a set of public prefixes that move together. `state.fence` holds the command in force for each pool, and
rejects commands with an older epoch. `state.base` is the tunnel config.

BIRD exports the gateways' routes to the *signal table*, a kernel table that forwards nothing and only shows which
sessions are up. To revoke a gateway's prefix, it is *parked*: given to a dummy WireGuard peer with `parking_key`.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from birdctl.commands import Bird
from dataplane.netlink.events import RouteChange, RouteEvents
from dataplane.probe.timer import Timer
from dataplane.wireguard.port import WireGuard
from fsm.fence import spread_pools
from fsm.keys import DesiredKey
from fsm.problems import FaultKind
from fsm.records import EdgePool, GatewayObservation, PathFault, TunnelConfig
from fsm.shards import shard_index
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.meter import EdgeReadings
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import NoRetry
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.validation import check_pool
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import ipv6, precedence
from orchestrator.edge.bgp import BgpSessions
from orchestrator.edge.commands import TICK_S, CommandQueue
from orchestrator.edge.detours import Detours
from orchestrator.edge.failover import FailoverExecutor
from orchestrator.edge.fallback import RECHECK_S, LeaderWait
from orchestrator.edge.health import HealthMonitor
from orchestrator.edge.keeper import FlowKeeper
from orchestrator.edge.moves import PoolMover, PoolUpdate
from orchestrator.edge.orphans import PoolRemover
from orchestrator.edge.reconciler import EdgeReconciler, validate_state
from orchestrator.edge.reporting import Reporter
from orchestrator.edge.rest import Rest
from orchestrator.edge.state import EdgeState
from orchestrator.edge.steering import Steering
from orchestrator.edge.tasks import Tasks
from orchestrator.edge.tunnels import Tunnels
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode
from orchestrator.tasks.main_loops import main_loop
from orchestrator.tasks.periodic import IDLE_TICK_S

RETRY_S = 0.2
HEALTH, FAILOVER, FORMER_OWNERS = NoRetry("gateway health"), NoRetry("failovers"), NoRetry("dead former owners")
DETOURS = NoRetry("silent owners")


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
        self.persisted = PersistedState(validate_state(runtime, config, state), save, runtime.problems)
        self._tasks = Tasks(runtime)
        netlink, tables = runtime.kernel.netlink, config.tables
        steering = Steering(wireguard, netlink, clock, tables.main, state.parking_key, tables.of_shard)
        self.route_events = RouteEvents(config.tables.signal, self._on_route, self._report_all)
        self.sessions = BgpSessions(session_reader, clock, self._on_session, runtime.pace)
        rest = Rest(clock, runtime.pace, lambda: self.state, self._on_rest)
        self.health = HealthMonitor(config, clock, self.sessions, self.observe, runtime.pace, runtime.problems, rest)
        self.tunnels = Tunnels(config, wireguard, state.parking_key, state.endpoints)
        self.moves = PoolMover(
            steering=steering,
            tunnels=self.tunnels,
            clock=clock,
            kernel_lock=runtime.kernel_lock,
            state=lambda: self.state,
            spawn=self._tasks.start,
            on_parked=self._on_moved,
        )
        self.keeper = FlowKeeper(
            runtime=runtime,
            config=config,
            persisted=self.persisted,
            steering=steering,
            tunnels=self.tunnels,
            moves=self.moves,
            tasks=self._tasks,
            is_busy=lambda: bool(self.failovers.running),
            publish=lambda pools: self.reporter.report_pools(pools),
        )
        self.command_queue = CommandQueue(
            persisted=self.persisted,
            moves=self.moves,
            kernel_lock=runtime.kernel_lock,
            clock=clock,
            begin_moves=self._begin_moves,
            keeper=self.keeper,
            log=runtime.log,
        )
        self._leader_wait, self._recheck = LeaderWait(self._is_answered_by_leader), Timer(clock, self.observe)
        self.reporter: Reporter = Reporter(
            runtime=runtime,
            persisted=self.persisted,
            tunnels=self.tunnels,
            moves=self.moves,
            health=self.health,
            route_events=self.route_events,
            bird=route_reader or session_reader,
            tasks=self._tasks,
            is_busy=lambda: bool(self.failovers.running),
            leader_wait=self._leader_wait,
            remaining=self.keeper.remaining,
            detoured=self.keeper.detoured,
        )
        self.failovers: FailoverExecutor = FailoverExecutor(
            runtime,
            self.persisted,
            steering,
            self.tunnels,
            self.moves,
            self.health,
            self.reporter,
            self._tasks,
            self._leader_wait,
            self.keeper,
        )
        self.detours = Detours(
            runtime=runtime,
            persisted=self.persisted,
            tunnels=self.tunnels,
            health=self.health,
            keeper=self.keeper,
            moves=self.moves,
            reporter=self.reporter,
            is_busy=lambda: bool(self.failovers.running),
        )
        self._remover = PoolRemover(runtime, self.persisted, self.command_queue, self.moves)
        self._reconciler = EdgeReconciler(
            runtime=runtime,
            config=config,
            persisted=self.persisted,
            steering=steering,
            tunnels=self.tunnels,
            moves=self.moves,
            queue=self.command_queue,
            remover=self._remover,
            sessions=self.sessions,
            health=self.health,
            route_events=self.route_events,
            poller=self.reporter.poller,
        )
        self.check_new_pool: Callable[[EdgePool], None] = lambda pool: None
        """Raises ValueError for a pool that this host must not route."""
        self._refusals: dict[str, PathFault] = {}

    @property
    def parts(self) -> tuple[Controller, ...]:
        """The controllers that must run beside this one, and before the one that spreads clients."""
        return self.keeper, self.keeper.rules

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
        self.runtime.pace.wake()

    def _on_rest(self) -> None:
        self.sessions.set_resting(self.health.rest.is_resting)
        self.runtime.wake.set()

    def observe(self) -> None:
        """Evaluate every gateway's health, fail over the pools of dead gateways, and publish the edge's report.

        It never raises, because probes, timers and the netlink reader call it. After an error in the failovers the
        report still goes out, so that the leader can act.
        """
        with self._problems.capture(HEALTH):
            observations = self.health.observations(self.tunnels.links)
            if self._tasks.group is not None:
                self._start_failovers(observations)
            if not self.failovers.delays_report():
                self.reporter.report_health(observations)

    def _start_failovers(self, observations: Mapping[str, GatewayObservation]) -> None:
        with self._problems.capture(FAILOVER):
            self.failovers.start_due(observations)
        with self._problems.capture(FORMER_OWNERS):
            self.keeper.end_dead(observations)
        with self._problems.capture(DETOURS):
            self.detours.review()
        self._recheck.cancel()
        if self._leader_wait.awaits_leader:
            self._recheck.schedule(self.runtime.clock.now() + RECHECK_S)

    def _is_answered_by_leader(self) -> bool:
        session = self.runtime.store_session
        return session is not None and session.is_answered_by_leader()

    # ---- the leader commands ---------------------------------------------------------------------------------------

    def on_update(self, key: DesiredKey, change: Change) -> None:
        """Queue a pool command received from etcd, or record that the pool's etcd key was deleted."""
        self._refusals.pop(key.name, None)
        if change.value is None:
            self._remover.on_key_deleted(key.name)
            return
        command = decode(change.value, EdgePool, change.key)
        check_pool(command)
        if command.shard != shard_index(key.name):
            raise ValueError(f"it is for shard {command.shard}, unlike its key")
        if key.name not in self.state.fence.pools:
            try:
                self.check_new_pool(command)
            except ValueError as error:
                self._refusals[key.name] = FaultKind.IN_USE.report(
                    str(error), command.prefixes[:1], fix="give --pool-address"
                )
                raise
        if (state := precedence.with_new_ports(self.state, key.name, command)) is not self.state:
            self.persisted.save_async(state)
        self.command_queue.add(key.name, command, change.mod_revision)

    @main_loop(lambda self: self.progress)
    async def _command_loop(self) -> None:
        pause_s = TICK_S
        while True:
            idle = not await self.command_queue.wait(pause_s)
            pause_s = RETRY_S  # unless all goes well; a new command interrupts that wait
            with self._problems.capture("commands"):
                if idle:
                    self.reporter.end_outages()
                if not self.command_queue.pending or await self._apply_commands():
                    pause_s = IDLE_TICK_S if idle and self.runtime.pace.is_idle else TICK_S
            if idle:
                with self._problems.capture("nexthops"):
                    await self.failovers.prepare(self.command_queue.wake.is_set)

    async def _apply_commands(self) -> bool:
        """Apply the queued pool routing commands and report the results. Returns False if any must be retried."""
        before = spread_pools(self.state.fence)
        changes_filters = any(
            any(each.is_filtered for each in command.port_mappings) and command.mapped != self.reporter.mapped.get(name)
            for name, (command, _) in self.command_queue.pending.items()
            if command.port_mappings
        )
        held = self.state.fence.pools
        changes_filters |= any(
            command.closed != (held[name].command.closed if name in held else ())
            for name, (command, _) in self.command_queue.pending.items()
        )
        pools, failed = await self.command_queue.apply()
        if changes_filters or spread_pools(self.state.fence) != before or self.state.new_ports:
            self.runtime.wake.set()
        with self._problems.capture(HEALTH):
            self._start_failovers(self.health.observations(self.tunnels.links))  # the new owner may be dead too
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
            self._reconciler.on_tunnel_config(tunnel_config)
        self._remover.on_batch_end()

    async def prepare(self) -> None:
        await self._reconciler.prepare()

    def desired_state(self) -> DesiredState:
        return self._reconciler.desired_state()

    async def after_apply(self) -> None:
        self._reconciler.after_apply()
        await self.audit()

    async def audit(self) -> None:
        """Check every pool's routes and AllowedIPs, and repair them."""
        await self._reconciler.audit()

    def report(self) -> None:
        """Publish the edge and pool reports once the BGP routes are loaded; until then sessions would look down."""
        if self._tasks.group is not None:
            self._report_all()

    def _report_all(self) -> None:
        self.observe()
        self.reporter.report_pools(self.state.fence.pools)

    def faults(self) -> Sequence[PathFault]:
        lacks_ipv6 = self.tunnels.ipv6_disabled and any(":" in prefix for prefix in self.state.base.accept)
        return [*([ipv6.DISABLED] if lacks_ipv6 else []), *self._refusals.values()]

    def readings(self) -> EdgeReadings:
        return EdgeReadings(self.state.fence, self.health.probes(self.tunnels.links), self.route_events.overruns)

    # ---- starting and stopping -------------------------------------------------------------------------------------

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
            for name, run in (
                ("sessions", self.sessions.run),
                ("detours", self.detours.run),
                ("announcements", self.reporter.announcements.run),
                ("route polls", self.reporter.poller.run),
            ):
                group.create_task(self._problems.keep_running(name, run, self.runtime.clock), name=name)
            group.create_task(self.route_events.wait_failed(), name="route events")

    async def close(self) -> None:
        self.route_events.close()
        self._recheck.cancel()
        self.detours.close()
        self.health.close()
        await self.persisted.flush()
        await self.failovers.close()
