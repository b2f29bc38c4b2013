"""The edge's pool controller: monitors the gateways and routes each pool to the gateway that owns it.

A pool moves in one of two ways, and both write to the kernel at once instead of waiting for a reconcile pass:

- A BGP session or a probe fails. `observe` starts the failover that the leader planned in advance (`failover`).
- The leader names a new owner. `_command_loop` applies its command (`commands`).

Either way, `reporting` then tells the leader.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from functools import partial

from birdctl.commands import Bird
from dataplane.rtnetlink.events import RouteChange, RouteEvents
from dataplane.wireguard.port import WireGuard
from fsm.places import DesiredPlace
from fsm.records import AgentBase, EdgePool
from orchestrator.agents.controller import Duty, Wanted
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.bgp_sessions import Sessions
from orchestrator.agents.edge.commands import TICK_S, Orders
from orchestrator.agents.edge.failover import FailoverExecutor
from orchestrator.agents.edge.health import Watch
from orchestrator.agents.edge.moves import Moves, Order
from orchestrator.agents.edge.orphans import PoolRemover
from orchestrator.agents.edge.reporting import Reporter
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tasks import Tasks
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.families import disabled_ipv6
from orchestrator.agents.persistence import Kept
from orchestrator.agents.problems import ON_DISK
from orchestrator.agents.readings import EdgeReadings
from orchestrator.agents.runtime import Shell
from orchestrator.agents.validation import check_pool, sound_fence
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.store.port import Change
from orchestrator.store.records import decode

RETRY_S = 0.2


class PoolSteering(Duty):
    """The edge controller that routes each pool to the gateway that owns it."""

    types = frozenset({"pool"})

    def __init__(
        self,
        shell: Shell,
        *,
        config: EdgeAgentConfig,
        wireguard: WireGuard,
        monitor: Bird,
        state: EdgeState,
        save: Callable[[EdgeState], None],
        route_reader: Bird | None = None,
    ) -> None:
        """Create the controller from the edge's persisted `state`, which `save` must write durably.

        `monitor` is a separate BIRD connection, so that session polls do not queue behind other commands.
        `route_reader` is a third one, for long listings of routes.
        """
        self.shell, self._config, self._problems, clock = shell, config, shell.problems, shell.clock
        self.kept = Kept(self._validated(state), save, shell.problems)
        self._tasks = Tasks(shell)
        self._steering = Steering(wireguard, shell.kernel.netlink, clock, config.tables.main, state.parking_key)
        self.events = RouteEvents(config.tables.signal, self._on_route, self._report_all)
        self.sessions = Sessions(monitor, clock, self._on_session)
        self.watch = Watch(config, clock, self.sessions, self.observe)
        self.tunnels = Tunnels(config, wireguard, state.parking_key, state.endpoints)
        self.moves = Moves(
            steering=self._steering, tunnels=self.tunnels, clock=clock, turn=shell.turn,
            state=lambda: self.state, spawn=self._tasks.start, on_parked=self._on_moved,
        )  # fmt: skip
        self.orders = Orders(
            kept=self.kept, moves=self.moves, turn=shell.turn, clock=clock, depart=self._begin_moves, log=shell.log
        )
        self.reporter = Reporter(
            shell, self.kept, self.tunnels, self.moves, self.watch, self.events, route_reader or monitor, self._tasks,
            busy=lambda: bool(self.failovers.running),
        )  # fmt: skip
        self.failovers: FailoverExecutor = FailoverExecutor(
            shell, self.kept, self._steering, self.tunnels, self.moves, self.watch, self.reporter, self._tasks
        )
        self._remover = PoolRemover(shell, self.kept, self.orders, self.moves)
        self._desired = edge_state.DesiredStateCache(config)
        self.check_new_pool: Callable[[EdgePool], None] = lambda pool: None
        """Raises ValueError for a pool that this host must not route."""
        self._prepared: AgentBase | None = None
        """The tunnel config that was last applied."""
        self._synced = False
        """Whether a tunnel config has arrived from the store. Without any desired state, nothing may be removed."""

    @property
    def turns(self) -> int:
        return self.orders.turns

    @property
    def state(self) -> EdgeState:
        """The edge state that is persisted on disk: tunnel config, pool routing commands and executed failovers."""
        return self.kept.state

    # ---- a gateway fails -------------------------------------------------------------------------------------------

    def _on_route(self, change: RouteChange) -> None:
        """Handle a route that BIRD added or deleted. That is the earliest sign of a BGP session's failure."""
        self.shell.stirred = True  # other kernel state may have changed too
        self.sessions.on_route(change)
        self.reporter.announcements.note(change.prefix)

    def _on_session(self, gateway: str) -> None:
        self.reporter.poller.session_changed(gateway)
        self.observe()

    def observe(self) -> None:
        """Evaluate every gateway's health, fail over the pools of dead gateways, and publish the edge's report."""
        observations = self.watch.witnesses(self.tunnels.lanes)
        if self._tasks.group is not None:
            self.failovers.start_due(observations)
        if not self.failovers.delays_report():
            self.reporter.report_health(observations)

    # ---- the leader commands ---------------------------------------------------------------------------------------

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Queue a pool command received from etcd, or record that the pool's etcd key was deleted."""
        if change.value is None:
            self._remover.on_key_deleted(place.name)
            return
        command = decode(change.value, EdgePool, change.key)
        check_pool(command)
        if place.name not in self.state.fence.pools:
            self.check_new_pool(command)
        self.orders.add(place.name, command, change.mod_revision)

    async def _command_loop(self) -> None:
        pause_s = TICK_S
        while True:
            idle = not await self.orders.wait(pause_s)
            pause_s = RETRY_S  # unless all goes well; a new command interrupts that wait
            with self._problems.contained("commands"):
                if idle:
                    self.reporter.end_outages()
                if not self.orders.waiting or await self._apply_commands():
                    pause_s = TICK_S
            if idle:
                with self._problems.contained("nexthops"):
                    await self.failovers.prepare(self.orders.wake.is_set)

    async def _apply_commands(self) -> bool:
        """Apply the queued pool routing commands and report the results. Returns False if any must be retried."""
        pools, failed = await self.orders.obey()
        self.failovers.start_due(self.watch.witnesses(self.tunnels.lanes))  # the new owner may be dead too
        self._on_moved(pools, ok=not failed)
        return not failed and not self.kept.trouble

    def _begin_moves(self, orders: Iterable[Order], now: float) -> None:
        self.moves.depart(orders, now, self.watch.probes(self.tunnels.lanes), self.sessions.fell_s)

    def _on_moved(self, pools: Collection[str], ok: bool) -> None:
        self.reporter.report_pools(pools)
        if not ok:
            self.shell.wake.set()

    # ---- reconcile passes ------------------------------------------------------------------------------------------

    def heard(self, base: AgentBase | None) -> None:
        """Persist a changed tunnel config, and drop the pools whose deletion is complete."""
        if base is not None:
            self._synced = True
            self._problems.exactly(ON_DISK, {})
            valid = self._validated_tunnels(base, self.state.base)
            self.kept.soon(edge_state.told(self.state, valid, self.shell.groups.joined))
            self.shell.wake.set()
        self._remover.on_batch_end()

    async def prepare(self) -> None:
        """Create the WireGuard tunnels, cache their AllowedIPs and revoke prefixes that no pool has any more."""
        await self.kept.settle()
        self.kept.state = edge_state.released(self.state)
        base = self.state.base
        self._remover.remove_missed()
        await self.tunnels.ensure(base)
        if self.tunnels.endpoints != self.state.endpoints:
            self.kept.soon(replace(self.state, endpoints=self.tunnels.endpoints))
        if silent := self.tunnels.silent(self.shell.clock.now()):
            async with self.shell.turn:
                await self.tunnels.reset(silent)
        self._problems.exactly("tunnel", self.tunnels.problems)
        with self._problems.contained("steering"):
            async with self.shell.turn:
                held = (prefix for pool in edge_state.commands(self.state).values() for prefix in pool.prefixes)
                await self._steering.learn(self.tunnels.lanes, self.orders.prefixes().union(held))
        if edge_state.is_polled(base) and base is not self._prepared:
            self.reporter.poller.follow(tunnel.name for tunnel in base.tunnels)
            await self.reporter.poller.poll()  # before the routes leave the signal table, and before the first reports
        self._prepared = base if base.tunnels or self._synced else None

    def wanted(self) -> Wanted:
        """Return the kernel and BIRD configuration that the edge needs for its tunnels and current pool owners."""
        state = self.state
        if not state.base.tunnels and not self._synced:
            return Wanted(whole=False)
        kernel, bird = self._desired.kernel(state, frozenset(self.tunnels.lanes)), self._desired.bird(state.base)
        whole = self._prepared is state.base and not self.tunnels.problems
        return Wanted(kernel, frozenset({self._config.tables.main}), bird, awaited=self.orders.prefixes(), whole=whole)

    async def act(self) -> None:
        """Update the set of monitored gateways, and repair pool routes and AllowedIPs that have drifted."""
        base = self.state.base
        self.sessions.follow(base.tunnels, self.events.routes)
        self.watch.follow(base)
        if not edge_state.is_polled(base):
            self.reporter.poller.follow(())
        dual = (edge_state.device_name(self._config, tunnel) for tunnel in base.tunnels if tunnel.edge_ipv6)
        self._problems.say("ipv6", "".join(each.detail for each in disabled_ipv6(self.shell.kernel.sysctls, dual)))
        await self.audit()

    async def audit(self) -> None:
        """Check that each pool's routes and WireGuard AllowedIPs point at its owner gateway, and repair them if not."""
        async with self.shell.turn:
            awaited = {*self.moves.lingering, *self.orders.waiting}
            commands = edge_state.commands(self.state)
            audited = {pool: command for pool, command in commands.items() if pool not in awaited}
            await self.moves.audit(audited)
            # This completes the move of a plan that the kernel rejected earlier.
            self.moves.arrive(pool for pool in audited if not self.moves.at(pool).error)

    def report(self) -> None:
        """Publish the edge and pool reports once the BGP routes are loaded; until then sessions would look down."""
        if self._tasks.group is not None:
            self._report_all()

    def _report_all(self) -> None:
        self.observe()
        self.reporter.report_pools(self.state.fence.pools)

    def readings(self) -> EdgeReadings:
        """Return the accepted pool commands, probe results and number of netlink overruns, for metrics."""
        return EdgeReadings(self.state.fence, self.watch.probes(self.tunnels.lanes), self.events.overruns)

    # ---- starting and stopping -------------------------------------------------------------------------------------

    def _validated(self, state: EdgeState) -> EdgeState:
        """Return the state loaded from disk without its invalid entries, which are reported as problems."""
        valid, faults = sound_fence(state.fence)
        self._problems.exactly(ON_DISK, faults)
        return replace(state, base=self._validated_tunnels(state.base, AgentBase()), fence=valid)

    def _validated_tunnels(self, received: AgentBase, before: AgentBase) -> AgentBase:
        return self.shell.sound(received, before, partial(edge_state.device_name, self._config))

    async def begin(self) -> None:
        """Recover unsaved failovers. Retries until that succeeds, since reconciling first would undo them."""
        while True:
            with self._problems.contained("kernel"):
                await self.failovers.recover(self._config)
                return
            await self.shell.clock.sleep(RETRY_S)

    async def run(self) -> None:
        """Apply pool commands and track BGP sessions until cancelled. Raises if kernel route monitoring fails."""
        await self.events.start()
        self.sessions.follow(self.state.base.tunnels, self.events.routes)
        async with asyncio.TaskGroup() as group:
            self._tasks.group = group
            group.create_task(self._command_loop(), name="commands")
            group.create_task(self.sessions.run(), name="sessions")
            group.create_task(self.reporter.announcements.run(), name="announcements")
            group.create_task(self.reporter.poller.run(), name="route polls")
            group.create_task(self.events.until_broken(), name="signals")

    async def close(self) -> None:
        """Stop monitoring kernel routes and probing the gateways, and flush the state file."""
        self.events.close()
        self.watch.close()
        await self.kept.settle()
        await self.failovers.close()
