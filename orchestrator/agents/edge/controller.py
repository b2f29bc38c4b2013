"""The edge's pool controller: monitors the gateways and routes each pool to the gateway that owns it.

A command from the leader names a pool's owner and its epoch, a number that increases with each change of owner. Fencing
rejects commands with an outdated epoch. A failover plan names a standby gateway to which the edge may move the pool
without the leader. Commands and failover plans are the hot path. They write to the kernel directly, sharing a lock with
the reconciler.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from birdctl.commands import Bird
from birdctl.render import edge_text
from dataplane.model import ROUTE_PROTOCOL, KernelState, Route
from dataplane.rtnetlink.events import RouteChange, RouteEvents
from dataplane.wireguard.port import WireGuard
from fsm import fence
from fsm.fence import FenceState
from fsm.places import DesiredPlace
from fsm.records import AgentBase, EdgePool, EdgeReport, GatewayWitness
from orchestrator.agents.controller import BirdPart, Duty, Wanted
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.announcements import Heard, announcers
from orchestrator.agents.edge.backlog import PER_STEP, Backlog
from orchestrator.agents.edge.bgp_sessions import Sessions
from orchestrator.agents.edge.commands import TICK_S, Orders
from orchestrator.agents.edge.failover import Failovers, Hooks
from orchestrator.agents.edge.health import Watch, as_told
from orchestrator.agents.edge.moves import Moves, Order
from orchestrator.agents.edge.orphans import Strays
from orchestrator.agents.edge.plans import carried_out, told_of
from orchestrator.agents.edge.route_poller import RoutePoller
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.families import disabled_ipv6
from orchestrator.agents.persistence import Kept
from orchestrator.agents.problems import ON_DISK
from orchestrator.agents.readings import EdgeReadings
from orchestrator.agents.runtime import MAX_FAULTS, Shell
from orchestrator.agents.validation import check_pool, sound_fence
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.store.port import Change
from orchestrator.store.records import decode

RETRY_S = 0.2
ACTING_S, ACTING_PER_POOL_S = 0.1, 0.0003
"""The longest that a health report is held back for running failover plans, and how that grows with the pools."""
LOG_PAUSE_S = 0.05
"""Between steps of log lines, which can wait for the reports."""


class PoolSteering(Duty):
    """The edge controller that routes each pool to the gateway that owns it.

    The `save` callback must have written the edge's state to disk when it returns.
    """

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
        """Create the controller from the edge's persisted `state`.

        `monitor` is a separate BIRD connection, so that session polls do not queue behind other commands.
        `route_reader` is a third one, for long listings of routes.
        """
        self.shell, self._config, self._clock = shell, config, shell.clock
        self._problems, self._log = shell.problems, shell.log
        self.kept = Kept(self._validated(state), save, self._problems)
        self._steering = Steering(wireguard, shell.kernel.netlink, self._clock, config.tables.main, state.parking_key)
        self.events = RouteEvents(config.tables.signal, self._on_route, self._report_all)
        self.sessions = Sessions(monitor, self._clock, self._on_session)
        self.watch = Watch(config, self._clock, self.sessions, self.observe)
        self.tunnels = Tunnels(config, wireguard, state.parking_key, state.endpoints)
        self.moves = Moves(
            steering=self._steering, tunnels=self.tunnels, clock=self._clock, turn=shell.turn,
            state=lambda: self.state, spawn=self._start, on_parked=self._on_drained,
        )  # fmt: skip
        self.orders = Orders(
            kept=self.kept,
            moves=self.moves,
            turn=shell.turn,
            clock=self._clock,
            depart=self._begin_moves,
            log=shell.log,
        )
        self.pools_changed = asyncio.Event()
        """Set whenever the state of a pool in the kernel may have changed."""
        self.mapped: Mapping[str, str] = {}
        """By pool, the digest of the port mappings that are installed."""
        self.check_new_pool: Callable[[EdgePool], None] = lambda pool: None
        """Raises ValueError for a pool that this host must not route."""
        self._orphans = Strays(self._clock)
        self._kernel: tuple[AgentBase, FenceState, frozenset[str], KernelState] | None = None
        self._bird: tuple[AgentBase, tuple[BirdPart, ...]] | None = None
        """Caches of the desired kernel and BIRD state: the inputs, followed by the result."""
        self._prepared: AgentBase | None = None
        """The tunnel config that was last applied."""
        self._synced = False
        """Whether a tunnel config has arrived from the store. Without any desired state, nothing may be removed."""
        self._deleted: list[str] = []
        """Pools whose deletion was completed in the current batch of updates."""
        hooks = Hooks(self._observations, self._start, self._begin_moves, self._report_failover)
        self.failovers = Failovers(shell, self.kept, self._steering, self.tunnels, self.moves, hooks)
        self._reports = Backlog(self._publish, self._before_reports, self._start)
        self._logs = Backlog(_call_all, partial(self._clock.sleep, LOG_PAUSE_S), self._start)
        self._announcements = Heard(self._clock, lambda: self.state.fence.pools, self._busy, self._report_pools)
        on_error = partial(self._problems.say, "routes")
        self._poller = RoutePoller(route_reader or monitor, self._clock, self._busy, self._announcements.note, on_error)
        self._group: asyncio.TaskGroup | None = None

    @property
    def turns(self) -> int:
        return self.orders.turns

    @property
    def state(self) -> EdgeState:
        """The edge state that is persisted on disk: tunnel config, pool routing commands and executed failovers."""
        return self.kept.state

    def _busy(self) -> bool:
        return bool(self.failovers.running)

    def _validated(self, state: EdgeState) -> EdgeState:
        """Return the state loaded from disk without its invalid entries, which are reported as problems."""
        valid, faults = sound_fence(state.fence)
        self._problems.exactly(ON_DISK, faults)
        return replace(state, base=self._validated_tunnels(state.base, AgentBase()), fence=valid)

    def _validated_tunnels(self, received: AgentBase, before: AgentBase) -> AgentBase:
        return self.shell.sound(received, before, partial(edge_state.device_name, self._config))

    # ---- desired state ---------------------------------------------------------------------------------------------

    def told(self, place: DesiredPlace, change: Change) -> None:
        """Queue a pool command received from etcd, or record that the pool's etcd key was deleted."""
        if change.value is not None:
            command = decode(change.value, EdgePool, change.key)
            check_pool(command)
            if place.name not in self.state.fence.pools:
                self.check_new_pool(command)
            self.orders.add(place.name, command, change.mod_revision)
        elif (was := self.state.fence.pools.get(place.name)) is None or was.command.deleted:
            self._deleted.append(place.name)  # a missing key removes a pool only after an explicit delete command

    def heard(self, base: AgentBase | None) -> None:
        """Persist a changed tunnel config, and drop the pools whose deletion is complete."""
        if base is not None:
            self._synced = True
            self._problems.exactly(ON_DISK, {})
            self.kept.soon(
                edge_state.told(self.state, self._validated_tunnels(base, self.state.base), self.shell.groups.joined)
            )
            self.shell.wake.set()
        gone, self._deleted = self._deleted, []
        self._forget(gone)

    def _forget(self, pools: Collection[str]) -> None:
        """Remove the state and reports of pools whose deletion every edge has confirmed.

        The last epoch (ownership version) of each prefix is kept, so that outdated commands are still rejected.
        """
        if not pools:
            return
        self.kept.soon(replace(self.state, fence=fence.forget(self.state.fence, *pools)))
        for pool in pools:
            self.orders.waiting.pop(pool, None)
            self.moves.forget(pool)
            self.shell.tell(None, "pool", pool)

    def _forget_deleted(self) -> None:
        """Clean up pools that were deleted while this agent was down or this edge was outside their group."""
        if self.shell.link is None or not self.shell.link.mirror.ready.is_set():
            return
        mirror, key = self.shell.link.mirror, partial(self.shell.keys.desired, "edge", self._config.name, "pool")
        deleted = (pool for pool, command in edge_state.commands(self.state).items() if command.deleted)
        self._forget([p for p in deleted if p not in self.orders.waiting and mirror.get(key(p)) is None])
        state, orders = self._orphans.look(self.state, lambda pool: mirror.get(key(pool)) is not None)
        if state is not self.state:
            self.kept.soon(state)
        for pool, order in orders.items():
            self._log("removing a pool deleted while this edge was outside its group", pool=pool)
            self.orders.add(pool, *order)

    # ---- running ---------------------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Recover from the kernel's routes any failover that was executed but not saved before the agent restarted.

        Retries until the routes can be read, since reconciling first would undo those failovers.
        """
        while not await self._recover_plans():
            await self._clock.sleep(RETRY_S)

    async def run(self) -> None:
        """Apply pool commands and track BGP sessions until cancelled. Raises if kernel route monitoring fails."""
        await self.events.start()
        self.sessions.follow(self.state.base.tunnels, self.events.routes)
        async with asyncio.TaskGroup() as group:
            self._group = group
            group.create_task(self._command_loop(), name="commands")
            group.create_task(self.sessions.run(), name="sessions")
            group.create_task(self._announcements.run(), name="announcements")
            group.create_task(self._poller.run(), name="route polls")
            group.create_task(self.events.until_broken(), name="signals")

    async def close(self) -> None:
        """Stop monitoring kernel routes and probing the gateways, and flush the state file."""
        self.events.close()
        self.watch.close()
        await self.kept.settle()
        await self.failovers.close()

    async def _command_loop(self) -> None:
        pause_s = TICK_S
        while True:
            await self.orders.rest()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self.orders.wake.wait()
            idle = not self.orders.wake.is_set()
            self.orders.wake.clear()
            self.orders.turns += 1
            # A failed command is retried after RETRY_S; a new command interrupts that wait.
            pause_s = RETRY_S
            with self._problems.contained("commands"):
                if idle:
                    self._end_outages()
                if not self.orders.waiting or await self._apply_commands():
                    pause_s = TICK_S
            if idle:
                with self._problems.contained("nexthops"):
                    await self.failovers.prepare(self.orders.wake.is_set)

    async def _apply_commands(self) -> bool:
        """Apply the queued pool routing commands and report the results. Returns False if any must be retried."""
        due, failed = await self.orders.obey()
        if self._group is not None:
            self.failovers.start_due(self._observations())  # a command may name an owner that this edge cannot reach
        self._report_pools(due)
        if failed:
            self.shell.wake.set()
        return not failed and not self.kept.trouble

    def _begin_moves(self, orders: Iterable[Order], now: float) -> None:
        self.moves.depart(orders, now, self.watch.probes(self.tunnels.lanes), self.sessions.fell_s)

    def _report_failover(self, pools: list[str], failed: Collection[str]) -> None:
        self._end_outages()
        self._publish(pools[:PER_STEP])  # with the gateway's failure, so that the leader starts with finished moves
        self._report_pools(pools)
        self._report_edge(self._observations())
        held = self.state.fence.pools
        self._logs.add([partial(self._log_plan, pool, held[pool]) for pool in pools if pool not in failed])

    def _log_plan(self, pool: str, accepted: fence.Accepted) -> None:
        self._log("plan carried out", **told_of(pool, accepted))

    async def _recover_plans(self) -> bool:
        """Use the kernel's routes to recover failovers that were executed before a crash but not saved.

        Returns False if the routes cannot be read.
        """
        with self._problems.contained("kernel"):
            self._recovered(await self.shell.kernel.netlink.routes(self._config.tables.main, ROUTE_PROTOCOL))
            return True
        return False

    def _recovered(self, routes: Iterable[Route]) -> None:
        devices = {tunnel.name: edge_state.device_name(self._config, tunnel) for tunnel in self.state.base.tunnels}
        routed = {route.prefix: route.device for route in routes}
        recovered = self.failovers.advance(carried_out(self.state.fence.pools, routed, devices))
        if recovered:
            self.kept.soon(self.state)
        for pool in recovered:
            self._log("plan found carried out", **told_of(pool, self.state.fence.pools[pool]))

    def _start(self, work: Coroutine[None, None, None], name: str) -> object:
        """Start a task that is cancelled when the agent stops."""
        assert self._group is not None, "commands and plans are applied only while the controller runs"
        return self._group.create_task(self._contained(work), name=name)

    async def _contained(self, work: Coroutine[None, None, None]) -> None:
        with self._problems.contained("moves"):
            await work
            return
        self.shell.wake.set()

    def _on_drained(self, pools: Collection[str], ok: bool) -> None:
        self._report_pools(pools)
        if not ok:
            self.shell.wake.set()

    # ---- reconciling -----------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Create the WireGuard tunnels, cache their AllowedIPs and revoke prefixes that no pool has any more."""
        await self.kept.settle()
        self.kept.state = edge_state.released(self.state)
        base = self.state.base
        self._forget_deleted()
        await self.tunnels.ensure(base)
        if self.tunnels.endpoints != self.state.endpoints:
            self.kept.soon(replace(self.state, endpoints=self.tunnels.endpoints))
        if silent := self.tunnels.silent(self._clock.now()):
            async with self.shell.turn:
                await self.tunnels.reset(silent)
        self._problems.exactly("tunnel", self.tunnels.problems)
        with self._problems.contained("steering"):
            async with self.shell.turn:
                pools = (*edge_state.commands(self.state).values(), *self._pending_commands())
                held = frozenset(prefix for pool in pools for prefix in pool.prefixes)
                await self._steering.learn(self.tunnels.lanes, held)
        if edge_state.is_polled(base) and base is not self._prepared:
            self._poller.follow(tunnel.name for tunnel in base.tunnels)
            await self._poller.poll()  # before the routes leave the signal table, and before the first reports
        self._prepared = base if base.tunnels or self._synced else None

    def wanted(self) -> Wanted:
        """Return the kernel and BIRD configuration that the edge needs for its tunnels and current pool owners."""
        state = self.state
        if not state.base.tunnels and not self._synced:
            return Wanted(whole=False)
        awaited = frozenset(prefix for command in self._pending_commands() for prefix in command.prefixes)
        complete = self._prepared is state.base and not self.tunnels.problems
        tables = frozenset({self._config.tables.main})
        return Wanted(self._desired_kernel(), tables, self._desired_bird(state.base), awaited=awaited, whole=complete)

    def _desired_kernel(self) -> KernelState:
        state, lanes, known = self.state, frozenset(self.tunnels.lanes), self._kernel
        if known is None or known[0] is not state.base or known[1] is not state.fence or known[2] != lanes:
            present = tuple(tunnel for tunnel in state.base.tunnels if tunnel.name in lanes)
            reachable = replace(state, base=replace(state.base, tunnels=present))
            wanted = edge_state.kernel_state(self._config, reachable, edge_state.commands(state))
            wanted = replace(wanted, nft=edge_state.nft_rules(self._config, state.base))
            known = self._kernel = (state.base, state.fence, lanes, wanted)
        return known[3]

    def _desired_bird(self, base: AgentBase) -> tuple[BirdPart, ...]:
        if self._bird is None or self._bird[0] is not base:
            wanted = edge_state.bird_config(self._config, base)
            peers = tuple(session.name for session in wanted.sessions) if wanted else ()
            self._bird = base, (BirdPart("pools", edge_text(wanted), peers),) if wanted else ()
        return self._bird[1]

    async def act(self) -> None:
        """Update the set of monitored gateways, and repair pool routes and AllowedIPs that have drifted."""
        base = self.state.base
        self.sessions.follow(base.tunnels, self.events.routes)
        self.watch.follow(base)
        if not edge_state.is_polled(base):
            self._poller.follow(())
        dual = (edge_state.device_name(self._config, tunnel) for tunnel in base.tunnels if tunnel.edge_ipv6)
        self._problems.say("ipv6", "".join(each.detail for each in disabled_ipv6(self.shell.kernel.sysctls, dual)))
        await self.audit()

    def _pending_commands(self) -> list[EdgePool]:
        """Return the pool commands that were received from the leader but are not applied yet."""
        return [command for command, _ in self.orders.waiting.values()]

    async def audit(self) -> None:
        """Check that each pool's routes and WireGuard AllowedIPs point at its owner gateway, and repair them if not."""
        async with self.shell.turn:
            awaited = {*self.moves.lingering, *self.orders.waiting}
            commands = edge_state.commands(self.state)
            audited = {pool: command for pool, command in commands.items() if pool not in awaited}
            await self.moves.audit(audited)
            # This completes the move of a plan that the kernel rejected earlier.
            self.moves.arrive(pool for pool in audited if not self.moves.at(pool).error)

    def observe(self) -> None:
        """Evaluate every gateway's health, fail over the pools of dead gateways, and publish the edge's report."""
        observations = self._observations()
        if self._group is not None:
            self.failovers.start_due(observations)
        # The report waits for running plans: the leader would otherwise order the same moves.
        patience_s = max(ACTING_S, ACTING_PER_POOL_S * len(self.state.fence.pools))
        if not self.failovers.running or self._clock.now() > self.failovers.since_s + patience_s:
            self._report_edge(observations)

    def _observations(self) -> dict[str, GatewayWitness]:
        return self.watch.witnesses(self.tunnels.lanes)

    def _on_route(self, change: RouteChange) -> None:
        self.shell.stirred = True  # other kernel state may have changed too
        self.sessions.on_route(change)
        self._announcements.note(change.prefix)

    def _on_session(self, gateway: str) -> None:
        self._poller.session_changed(gateway)
        self.observe()

    def readings(self) -> EdgeReadings:
        """Return the accepted pool commands, probe results and number of netlink overruns, for metrics."""
        return EdgeReadings(self.state.fence, self.watch.probes(self.tunnels.lanes), self.events.overruns)

    def _report_edge(self, observations: Mapping[str, GatewayWitness]) -> None:
        bird, highest = "up" if self.sessions.bird_answers else "silent", self.state.fence.highest_epoch
        reported = {name: as_told(observation) for name, observation in observations.items()}
        problems, faults = self._problems.told(), self.shell.faults()[:MAX_FAULTS]
        self.shell.tell(EdgeReport(self.shell.instance, reported, bird, highest, problems, faults=faults))

    def _report_pools(self, pools: Collection[str]) -> None:
        if pools:
            self.pools_changed.set()
        if self._group is None:
            self._publish(pools)
        else:
            self._reports.add(pools)

    async def _before_reports(self) -> None:
        """Let a failover finish and its outages end, so that each pool is reported once."""
        await self._clock.sleep(ACTING_S / 5 if self.failovers.running else 0)
        self._end_outages()

    def _publish(self, pools: Iterable[str]) -> None:
        devices = {lane.device: name for name, lane in self.tunnels.lanes.items()}

        def of_prefix(prefix: str) -> list[str]:
            if (signalled := devices.get(self.events.device(prefix))) is not None:
                return [signalled]
            return [name for name in self._poller.announcers(prefix) if self.sessions.fell_s(name) is None]

        for pool in pools:
            accepted, known = self.state.fence.pools.get(pool), self.moves.pools.get(pool)
            if known is None or (accepted is None and known.refused is None):
                continue
            report = known.report(accepted, announcers(accepted.command.prefixes if accepted else (), of_prefix))
            self.shell.tell(replace(report, mapped=self.mapped[pool]) if pool in self.mapped else report, "pool", pool)

    def _end_outages(self) -> None:
        recovered = self.moves.settle_outages(lambda: self.watch.probes(self.tunnels.lanes))
        log = partial(self._log, "pool reachable again")
        self._logs.add([partial(log, pool=p, outage_estimate_ms=self.moves.at(p).outage_ms) for p in recovered])
        self._report_pools(recovered)

    def report(self) -> None:
        """Publish the edge and pool reports once the BGP routes are loaded; until then sessions would look down."""
        if self._group is not None:
            self._report_all()

    def _report_all(self) -> None:
        self.observe()
        self._report_pools(self.state.fence.pools)


def _call_all(calls: Iterable[Callable[[], None]]) -> None:
    for call in calls:
        call()
