"""Fails pools over without the leader, by the plans that it sent in advance.

`start_due` decides, and `_execute` is the whole failover: first the kernel, for whole cohorts of pools, and only then
the work per pool, the disk and the reports.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from dataplane.errors import DataplaneError
from dataplane.model import ROUTE_PROTOCOL
from fsm import fence
from fsm.records import GatewayWitness
from orchestrator.agents.edge.cohorts import Cohorts, Key
from orchestrator.agents.edge.health import Watch
from orchestrator.agents.edge.moves import Moves, Order
from orchestrator.agents.edge.plans import carried_out, due_plans, told_of
from orchestrator.agents.edge.reporting import Reporter
from orchestrator.agents.edge.state import EdgeState, device_name
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tasks import Tasks
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.persistence import Kept
from orchestrator.agents.runtime import Shell
from orchestrator.config.edge_agent import EdgeAgentConfig

REPORT_DELAY_S, REPORT_DELAY_PER_POOL_S = 0.1, 0.0003
"""The longest that a health report is held back for running failovers, and how that grows with the pools."""


class FailoverExecutor:
    """Moves the pools of dead gateways as their plans say. `running` holds the cohorts that are being moved."""

    def __init__(
        self, shell: Shell, kept: Kept[EdgeState], steering: Steering, tunnels: Tunnels, moves: Moves, watch: Watch,
        reporter: Reporter, tasks: Tasks,
    ) -> None:  # fmt: skip
        self._shell, self._kept, self._steering, self._tunnels = shell, kept, steering, tunnels
        self._moves, self._watch, self._reporter, self._tasks = moves, watch, reporter, tasks
        self._cohorts = Cohorts()
        self._prepared = -1
        """The version of the cohorts that the kernel's nexthop objects match."""
        self.running: set[Key] = set()
        self.since_s = 0.0

    def start_due(self, observations: Mapping[str, GatewayWitness]) -> None:
        """Start one task that fails over all pools whose gateway is dead in `observations` and that have a standby."""
        if due := self._due(observations).keys() - self.running:
            self.running |= due
            self.since_s = self._shell.clock.now()
            self._tasks.start(self._execute(due), "failover")

    def delays_report(self) -> bool:
        """Whether the health report must wait for a running failover, lest the leader order the same moves."""
        delay_s = max(REPORT_DELAY_S, REPORT_DELAY_PER_POOL_S * len(self._kept.state.fence.pools))
        return bool(self.running) and self._shell.clock.now() <= self.since_s + delay_s

    def _due(self, observations: Mapping[str, GatewayWitness]) -> dict[Key, str]:
        self._cohorts.follow(self._kept.state.fence.pools)
        return self._cohorts.due(observations)

    async def _execute(self, keys: set[Key]) -> None:
        """Move the pools whose gateway is still dead. The plans are on disk already, so the result is saved last."""
        began_s = self._shell.clock.now()
        try:
            async with self._shell.turn:
                # Decide again, since the lock may have taken time, and redirect the traffic.
                seen = self._watch.witnesses(self._tunnels.lanes)
                due, switching_s = self._due(seen), self._shell.clock.now()
                phases = await self._switch(due)
                # Record each pool's new owner.
                before = self._kept.state.fence.pools
                plans = due_plans(before, seen)
                moved = self.advance(plans, seen)
                after = self._kept.state.fence.pools
                orders = [Order(pool, after[pool].command, before[pool].command) for pool in moved]
                self._begin_moves(orders, began_s)
                # Read the kernel back, and repeat the moves that are not in force.
                left = await self._moves.confirm(orders, phases) if phases and orders else orders
                switched_s = switching_s + phases.get("peer_move", 0.0) / 1000
                self._moves.arrive({*moved} - {order.pool for order in left}, switched_s)
                failed = await self._moves.carry_out(left)
                self._moves.arrive(order.pool for order in left if order.pool not in failed)
                if moved:
                    self._kept.soon(self._kept.state)
            self._reporter.report_failover(moved, failed)
            if failed or len(moved) < len(plans):
                self._shell.wake.set()
        finally:
            self.running -= keys

    def _begin_moves(self, orders: Iterable[Order], now: float) -> None:
        self._moves.depart(orders, now, self._watch.probes(self._tunnels.lanes), self._watch.sessions.fell_s)

    async def _switch(self, due: Mapping[Key, str]) -> Mapping[str, float]:
        """Redirect the traffic of the `due` cohorts. Returns the durations of the phases, or nothing on an error."""
        lanes, targets, grants = self._tunnels.lanes, dict[str, frozenset[str]](), dict[str, frozenset[str]]()
        for key, gateway in due.items():
            if gateway in lanes and (prefixes := self._cohorts.by_key[key].prefixes):
                targets[gateway] = targets.get(gateway, frozenset()) | prefixes
                grants[gateway] = grants.get(gateway, frozenset()) | (self._cohorts.cover(key, gateway) or prefixes)
        covers = {gateway: grant for gateway, grant in grants.items() if len(grant) < len(targets[gateway])}
        with suppress(DataplaneError):  # the caller repeats the move, and finds the pool at fault
            return await self._steering.fail_over(targets, lanes, self._kept.state.base.mtu, covers) if targets else {}
        return {}

    def advance(self, plans: Mapping[str, int], seen: Mapping[str, GatewayWitness] | None = None) -> list[str]:
        """Record in memory that pools fail over to their standby gateways, and return the pools that may move.

        `plans` maps each pool to the epoch of its plan. A pool that lost its prefixes to another gets an error instead.
        """
        if not plans:
            return []
        after, refused = fence.execute_all(self._kept.state.fence, plans, seen)
        self._kept.state = replace(self._kept.state, fence=after)
        for pool, reason in refused.items():
            self._moves.at(pool).error = reason
        return [pool for pool in plans if pool not in refused]

    async def recover(self, config: EdgeAgentConfig) -> None:
        """Find in the kernel's routes the failovers that were executed, but not saved, before the agent restarted."""
        routes = await self._shell.kernel.netlink.routes(config.tables.main, ROUTE_PROTOCOL)
        state, routed = self._kept.state, {route.prefix: route.device for route in routes}
        devices = {tunnel.name: device_name(config, tunnel) for tunnel in state.base.tunnels}
        if recovered := self.advance(carried_out(state.fence.pools, routed, devices)):
            self._kept.soon(self._kept.state)
        for pool in recovered:
            self._shell.log("plan found carried out", **told_of(pool, self._kept.state.fence.pools[pool]))

    async def prepare(self, commands_waiting: Callable[[], bool]) -> None:
        """Give each large cohort its nexthop object and its cover, after a change. Yields to failovers and commands."""
        self._cohorts.follow(self._kept.state.fence.pools)
        if self._prepared != self._cohorts.version or self._steering.routes.changed:
            async with self._shell.turn:
                self._cohorts.follow(self._kept.state.fence.pools)
                self._prepared, self._steering.routes.changed = self._cohorts.version, True
                cohorts = [cohort.prefixes for cohort in self._cohorts.by_key.values()]
                await self._steering.routes.share(cohorts, partial(self._urgent, commands_waiting))
                for key in tuple(self._cohorts.by_key):
                    if await self._urgent(commands_waiting):
                        self._prepared = -1
                        return
                    self._cohorts.prepare_cover(key)

    async def _urgent(self, commands_waiting: Callable[[], bool]) -> bool:
        """Let other tasks run, and return whether one of them now waits for the kernel lock."""
        await self._shell.clock.sleep(0)
        return bool(self.running) or commands_waiting()

    async def close(self) -> None:
        """Replace the nexthop objects by plain routes, which an earlier release can manage after a rollback."""
        self.running.clear()  # their tasks were cancelled, perhaps before they began
        with suppress(DataplaneError):
            await self._steering.routes.share((), partial(self._urgent, lambda: False))
