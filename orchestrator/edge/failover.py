"""Fails pools over without the leader, by the plans that it sent in advance.

`start_due` decides, and `_execute` is the whole failover: first the kernel, for whole cohorts of pools, and only then
the work per pool, the disk and the reports. A cohort is the pools with the same owner, standbys and address family.

To *grant* a prefix is to add it to a gateway's AllowedIPs. A *cover* is the same addresses in fewer, larger prefixes.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from logging import WARNING
from math import inf

from dataplane.errors import DataplaneError
from fsm import fence
from fsm.fence import AcceptedCommand
from fsm.overlap import aggregate
from fsm.records import GatewayObservation
from fsm.types import family_of
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import NoRetry, format_error
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge.fallback import LeaderWait
from orchestrator.edge.health import HealthMonitor
from orchestrator.edge.keeper import FlowKeeper
from orchestrator.edge.moves import PoolMover, PoolUpdate, updates_of
from orchestrator.edge.plans import (
    DeadGateway,
    dead_gateways,
    due_plans,
    executed_plans,
    failover_log_fields,
    next_plans,
)
from orchestrator.edge.reporting import Reporter
from orchestrator.edge.state import EdgeState, device_name, with_fence
from orchestrator.edge.steering import Steering
from orchestrator.edge.tasks import Tasks
from orchestrator.edge.tunnels import Tunnels

REPORT_DELAY_S, REPORT_DELAY_PER_POOL_S = 0.1, 0.0003
"""The longest that a health report is held back for running failovers, and how that grows with the pools."""
MAX_OBSERVATION_AGE_S = 0.005
"""A failover decides on observations up to this old. New ones cost a millisecond of the outage, or more under load."""
UNDECIDED = NoRetry("failover of")
"""Category for a pool whose plans could not be judged. It stands for its cohort."""


class FailoverExecutor:
    """Moves the pools of dead gateways as their plans say. `running` holds the cohorts that are being moved."""

    def __init__(
        self,
        runtime: AgentRuntime,
        persisted: PersistedState[EdgeState],
        steering: Steering,
        tunnels: Tunnels,
        moves: PoolMover,
        health: HealthMonitor,
        reporter: Reporter,
        tasks: Tasks,
        leader_wait: LeaderWait,
        keeper: FlowKeeper,
    ) -> None:
        self._runtime, self._persisted, self._steering, self._tunnels = runtime, persisted, steering, tunnels
        self._moves, self._health, self._reporter, self._tasks = moves, health, reporter, tasks
        self._cohorts, self._leader_wait, self._keeper = CohortIndex(), leader_wait, keeper
        self._unanswered: Collection[DeadGateway] = ()
        """The dead owners whose fallback plans were due at the latest decision."""
        self._prepared_version = -1
        """The version of the cohorts that the kernel's nexthop objects match."""
        self._refused: set[tuple[str, int]] = set()
        """The pools and epochs of the plans that the fence refused in the latest failover."""
        self._observed: tuple[float, Mapping[str, GatewayObservation]] = -inf, {}
        """The latest observations, and their time."""
        self.running: set[CohortKey] = set()
        self.since_s = 0.0
        """When the latest failover started."""

    @property
    def _pools(self) -> Mapping[str, AcceptedCommand]:
        return self._persisted.state.fence.pools

    def start_due(self, observations: Mapping[str, GatewayObservation]) -> None:
        """Start one task that fails over all pools whose gateway is dead in `observations` and that have a standby."""
        self._observed = self._runtime.clock.now(), observations
        if due := self._due(observations).keys() - self.running:
            self.running |= due
            self.since_s = self._runtime.clock.now()
            self._tasks.start(self._execute(due), "failover")

    def delays_report(self) -> bool:
        """Whether the health report must wait for a running failover, so that the leader does not repeat its moves."""
        delay_s = max(REPORT_DELAY_S, REPORT_DELAY_PER_POOL_S * len(self._pools))
        return bool(self.running) and self._runtime.clock.now() <= self.since_s + delay_s

    def _due(self, observations: Mapping[str, GatewayObservation]) -> dict[CohortKey, str]:
        self._cohorts.update(self._pools)
        owners = self._cohorts.fallback_owners()
        dead_owners = dead_gateways({name: observed for name, observed in observations.items() if name in owners})
        self._unanswered = self._leader_wait.update(dead_owners, self._runtime.observed_clock.now())
        errors: dict[str, Exception] = {}
        due = self._cohorts.due(observations, self._unanswered, errors)
        self._runtime.problems.replace_all(UNDECIDED, {pool: format_error(error) for pool, error in errors.items()})
        return due

    async def _execute(self, keys: set[CohortKey]) -> None:
        """Move the pools whose gateway is still dead. The plans are on disk already, so the result is saved last."""
        began_s = self._runtime.clock.now()
        try:
            async with self._runtime.kernel_lock:
                # Decide again, since the lock may have taken time, and redirect the traffic.
                observations = self._recent_observations()
                due, switching_s = self._due(observations), self._runtime.clock.now()
                unanswered = self._unanswered  # a leader may answer while the kernel changes
                phases = await self._switch(due)
                # Record each pool's new owner.
                before = self._persisted.state.routed
                plans = due_plans(self._pools, observations, unanswered, errors={})  # `_due` has reported them
                moved = self.record_executed(plans, observations)
                updates = updates_of(moved, before, self._persisted.state.routed)
                rerouted, rerouted_s = await self._reroute_shards(updates), self._runtime.clock.now()
                with self._keeper.moving(updates):
                    self._begin_moves(updates, began_s)
                    self._moves.finish(rerouted, rerouted_s)
                    # Read the kernel back, and make the moves that are not in force, such as the shards' revocations.
                    remaining = await self._moves.confirm(updates, phases) if phases and updates else updates
                    # "peer_move" is the time in ms until AllowedIPs and routes pointed to the new gateway.
                    switched_s = switching_s + phases.get("peer_move", 0.0) / 1000
                    self._moves.finish({*moved} - {update.pool for update in remaining}, switched_s)
                    failed = await self._moves.apply(remaining)
                    self._moves.finish(update.pool for update in remaining if update.pool not in failed)
                if moved:
                    self._persisted.save_async(self._persisted.state)
            self._reporter.report_failover(moved, failed)
            # A refused plan stays due, and every reconcile pass tries it again. Only the first refusal starts a pass.
            refused = {(pool, plans[pool]) for pool in plans.keys() - moved}
            if failed or refused - self._refused:
                self._runtime.wake.set()
            self._refused = refused
        finally:
            self.running -= keys

    def _recent_observations(self) -> Mapping[str, GatewayObservation]:
        observed_s, observations = self._observed
        if self._runtime.clock.now() - observed_s <= MAX_OBSERVATION_AGE_S:
            return observations
        return self._health.observations(self._tunnels.links)

    async def _reroute_shards(self, updates: Iterable[PoolUpdate]) -> list[str]:
        """Redirect the shards whose new gateway has another one already, and so needs no grant. Returns their names."""
        links, mtu = self._tunnels.links, self._persisted.state.base.route_mtu
        ready = [u for u in updates if u.command.is_sharded and self._steering.is_granted(u.command, links)]
        if ready:
            with suppress(DataplaneError):  # the caller repeats the move, and finds the shard at fault
                await self._steering.reroute([update.command for update in ready], links, mtu)
                return [update.pool for update in ready]
        return []

    def _begin_moves(self, updates: Iterable[PoolUpdate], began_s: float) -> None:
        self._moves.begin(updates, began_s, self._health.probes(self._tunnels.links), self._health.sessions.down_at_s)

    async def _switch(self, due: Mapping[CohortKey, str]) -> Mapping[str, float]:
        """Redirect the traffic of the `due` cohorts. Returns the durations of the phases, or nothing on an error."""
        links, targets, grants = self._tunnels.links, dict[str, frozenset[str]](), dict[str, frozenset[str]]()
        for key, gateway in due.items():
            if gateway in links and (prefixes := self._cohorts.by_key[key].prefixes):
                targets[gateway] = targets.get(gateway, frozenset()) | prefixes
                grants[gateway] = grants.get(gateway, frozenset()) | (self._cohorts.cover(key, gateway) or prefixes)
        covers = {gateway: grant for gateway, grant in grants.items() if len(grant) < len(targets[gateway])}
        if targets:
            with suppress(DataplaneError):  # the caller repeats the move, and finds the pool at fault
                return await self._steering.fail_over(targets, links, self._persisted.state.base.route_mtu, covers)
        return {}

    def record_executed(
        self, plans: Mapping[str, int], observations: Mapping[str, GatewayObservation] | None = None
    ) -> list[str]:
        """Record in memory that pools fail over to their standby gateways, and return the pools that may move.

        `plans` maps each pool to the epoch of its plan. A pool that lost its prefixes to another pool gets an error.
        """
        if not plans:
            return []
        after, refused = fence.execute_plans(self._persisted.state.fence, plans, observations)
        self._persisted.state = with_fence(self._persisted.state, after)
        for pool, reason in refused.items():
            self._moves.entry_for(pool).error = reason
        return [pool for pool in plans if pool not in refused]

    async def recover(self, config: EdgeAgentConfig) -> None:
        """Find in the kernel's routes what had changed, but was not saved, before the agent restarted.

        Those are failovers, and the ends of detours. A detour that was not saved passes for a failover.
        """
        state, executed, detours = self._persisted.state, dict[str, int](), dict(self._persisted.state.detours)
        devices = {tunnel.name: device_name(config, tunnel) for tunnel in state.base.tunnels}
        for shard in {accepted.command.shard for accepted in state.fence.pools.values()}:
            routed = {prefix: route.device for prefix, route in (await self._steering.routes_of(shard).read()).items()}
            pools = {name: each for name, each in state.fence.pools.items() if each.command.shard == shard}
            for name in [name for name in detours if name in pools and detours[name].via]:
                if {routed.get(prefix) for prefix in pools[name].command.prefixes} == {
                    devices.get(detours[name].via or "")
                }:
                    del pools[name]
                else:
                    del detours[name]
            executed |= executed_plans(pools, routed, devices)
        if detours != state.detours:
            self._persisted.save_async(replace(self._persisted.state, detours=detours))
        if recovered := self.record_executed(executed):
            self._persisted.save_async(self._persisted.state)
        for pool in recovered:
            self._runtime.log("plan found carried out", level=WARNING, **failover_log_fields(pool, self._pools[pool]))

    async def prepare(self, has_commands: Callable[[], bool]) -> None:
        """Precompute what moves a large cohort in one step: a shared nexthop object and aggregated AllowedIPs."""
        should_yield = partial(self._should_yield, has_commands)
        self._cohorts.update(self._pools)
        if self._prepared_version != self._cohorts.version or self._steering.routes.changed:
            async with self._runtime.kernel_lock:
                self._cohorts.update(self._pools)
                self._prepared_version, self._steering.routes.changed = self._cohorts.version, True
                cohorts = [cohort.prefixes for cohort in self._cohorts.by_key.values()]
                await self._steering.routes.assign_nexthops(cohorts, should_yield)
                for key in tuple(self._cohorts.by_key):
                    if await should_yield():
                        self._prepared_version = -1
                        return
                    self._cohorts.prepare_cover(key)

    async def _should_yield(self, has_commands: Callable[[], bool]) -> bool:
        """Let other tasks run, and return whether a failover or a command now waits for the kernel lock."""
        await self._runtime.clock.sleep(0)
        return bool(self.running) or has_commands()

    async def close(self) -> None:
        """Replace the nexthop objects by plain routes, which `ip route flush` can delete."""
        self.running.clear()  # their tasks were cancelled, perhaps before they began
        with suppress(DataplaneError):
            await self._steering.routes.assign_nexthops((), partial(self._should_yield, lambda: False))


CohortKey = tuple[str, tuple[str, ...], str, bool]
"""All that `due_plans` considers of a pool: its owner, its plans' targets, its address family and its plans' kind."""

MIN_COVER_PREFIXES = 500
"""The fewest prefixes whose grant is worth aggregating. Granting this many one by one takes about a millisecond."""


@dataclass(slots=True)
class Cohort:
    pools: dict[str, AcceptedCommand] = field(default_factory=dict)
    prefixes: set[str] = field(default_factory=set)
    """The prefixes that move as a whole. Those of shards do not."""


class CohortIndex:
    """Groups the pools into cohorts that fail over together, so that the decision is made once for each.

    An index of the pools that have an owner. `version` grows with each change.
    """

    def __init__(self) -> None:
        self._pools: Mapping[str, AcceptedCommand] = {}
        self._keys: dict[str, CohortKey] = {}
        self.by_key: dict[CohortKey, Cohort] = {}
        self._covers: dict[tuple[CohortKey, str], frozenset[str]] = {}
        self.version = 0

    def update(self, pools: Mapping[str, AcceptedCommand]) -> None:
        """Update the index to `pools`, which must not be modified afterwards."""
        before, self._pools = self._pools, pools
        if pools is before:
            return
        self.version += 1
        self._covers.clear()
        changed = [name for name, accepted in pools.items() if before.get(name) is not accepted]
        for name in (*changed, *(before.keys() - pools.keys())):  # all removals first: a prefix may change its pool
            if (key := self._keys.pop(name, None)) is not None:
                cohort = self.by_key[key]
                cohort.prefixes.difference_update(cohort.pools.pop(name).command.prefixes)
                if not cohort.pools:
                    del self.by_key[key]
        for name in changed:
            command = pools[name].command
            if command.owner is not None and not command.deleted:
                targets = tuple(plan.target for plan in next_plans(command))
                key = self._keys[name] = command.owner, targets, family_of(command.prefixes), bool(command.fallback)
                cohort = self.by_key.setdefault(key, Cohort())
                cohort.pools[name] = pools[name]
                cohort.prefixes.update(() if command.is_sharded else command.prefixes)

    def prepare_cover(self, key: CohortKey) -> None:
        """Aggregate all that a large cohort's first standby will own after the failover, if that halves the work.

        Pools are spread over the gateways at random, so the standby's own prefixes close many of the gaps.
        """
        _, targets, *_ = key
        if targets and len(moving := self.by_key[key].prefixes) >= MIN_COVER_PREFIXES:
            owned = (cohort.prefixes for (owner, *_), cohort in self.by_key.items() if owner == targets[0])
            if len(cover := aggregate(moving.union(*owned))) <= len(moving) / 2:
                self._covers[key, targets[0]] = frozenset(cover)

    def cover(self, key: CohortKey, gateway: str) -> frozenset[str] | None:
        """Return a few prefixes that hold the cohort's addresses, and no other that `gateway` does not own already."""
        return self._covers.get((key, gateway))

    def fallback_owners(self) -> set[str]:
        """Return the owners of the pools that have fallback plans."""
        return {owner for owner, _, _, has_fallback in self.by_key if has_fallback}

    def due(
        self,
        observations: Mapping[str, GatewayObservation],
        unanswered: Collection[DeadGateway] = (),
        errors: dict[str, Exception] | None = None,
    ) -> dict[CohortKey, str]:
        """Return the cohorts that must fail over, each with the gateway that takes it. See `due_plans`."""
        samples = dict(next(iter(cohort.pools.items())) for cohort in self.by_key.values())
        return {
            self._keys[name]: plan.target
            for name, epoch in due_plans(samples, observations, unanswered, errors).items()
            for plan in next_plans(samples[name].command)
            if plan.epoch == epoch
        }
