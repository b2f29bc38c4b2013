"""The edge's part in a reconcile pass: maintains its tunnels, and repairs pool routes that have drifted."""

from dataclasses import dataclass, replace
from functools import partial

from dataplane.netlink.events import RouteEvents
from fsm.records import TunnelConfig
from fsm.shards import MAX_SPREAD, shard_index
from orchestrator.agent.controller import DesiredState
from orchestrator.agent.families import disabled_ipv6
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import REJECTED_ON_DISK
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.validation import validate_fence
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.edge import ipv6
from orchestrator.edge import state as edge_state
from orchestrator.edge.bgp import BgpSessions, RoutePoller
from orchestrator.edge.commands import CommandQueue
from orchestrator.edge.health import HealthMonitor
from orchestrator.edge.moves import PoolMover
from orchestrator.edge.orphans import PoolRemover
from orchestrator.edge.state import EdgeState
from orchestrator.edge.steering import Steering
from orchestrator.edge.tunnels import Tunnels


def validate_state(runtime: AgentRuntime, config: EdgeAgentConfig, state: EdgeState) -> EdgeState:
    """Return the state loaded from disk without its invalid entries, which are reported as problems."""
    fence, errors = validate_fence(state.fence)
    runtime.problems.replace_all(REJECTED_ON_DISK, errors)
    tunnel_config = runtime.validate_tunnel_config(state.base, TunnelConfig(), partial(edge_state.device_name, config))
    return replace(state, base=tunnel_config, fence=fence)


@dataclass
class EdgeReconciler:
    """Brings the kernel and BIRD in line with the persisted state. It never changes a pool's owner."""

    runtime: AgentRuntime
    config: EdgeAgentConfig
    persisted: PersistedState[EdgeState]
    steering: Steering
    tunnels: Tunnels
    moves: PoolMover
    queue: CommandQueue
    remover: PoolRemover
    sessions: BgpSessions
    health: HealthMonitor
    route_events: RouteEvents
    poller: RoutePoller

    def __post_init__(self) -> None:
        self._desired = edge_state.DesiredStateCache(self.config)
        self._applied_config: TunnelConfig | None = None
        self._synced = False
        """Whether a tunnel config has arrived from the store. Without any desired state, nothing may be removed."""
        self._sweeping = self._swept = False
        """Whether this pass, and an earlier one, clears all shards' tables of routes from a state that was lost."""

    def on_tunnel_config(self, received: TunnelConfig) -> None:
        """Persist the valid part of a tunnel config from the store, and request a pass."""
        runtime, state = self.runtime, self.persisted.state
        self._synced = True
        runtime.problems.replace_all(REJECTED_ON_DISK, {})
        valid = runtime.validate_tunnel_config(received, state.base, partial(edge_state.device_name, self.config))
        # `groups.joined` names the gateway groups that currently include this edge.
        self.persisted.save_async(edge_state.with_tunnel_config(state, valid, runtime.groups.joined))
        runtime.wake.set()

    async def prepare(self) -> None:
        """Create the WireGuard tunnels, cache their AllowedIPs and revoke prefixes that no pool has any more."""
        await self.persisted.flush()
        self.persisted.state = edge_state.without_idle_tunnels(self.persisted.state)
        tunnel_config = self.persisted.state.base
        self.remover.remove_missed()
        await self.tunnels.ensure(tunnel_config)
        self._detect_ipv6()
        if self.tunnels.endpoints != self.persisted.state.endpoints:
            self.persisted.save_async(replace(self.persisted.state, endpoints=self.tunnels.endpoints))
        if silent := self.tunnels.silent(self.runtime.clock.now()):
            async with self.runtime.kernel_lock:
                await self.tunnels.reset(silent)
        self.runtime.problems.replace_all("tunnel", self.tunnels.problems)
        with self.runtime.problems.capture("steering"):
            async with self.runtime.kernel_lock:
                commands = edge_state.commands(self.persisted.state).values()
                in_use = (prefix for command in commands for prefix in command.prefixes)
                await self.steering.sync_allowed_ips(self.tunnels.links, self.queue.prefixes().union(in_use))
        # BIRD exports the gateways' routes to the signal table, a kernel table that the agent watches for changes.
        # With too many pool prefixes for that (`is_polled`), the agent polls BIRD for them instead.
        if edge_state.is_polled(tunnel_config) and tunnel_config is not self._applied_config:
            self.poller.set_gateways(tunnel.name for tunnel in tunnel_config.tunnels)
            await self.poller.poll()  # before the routes leave the signal table, and before the first reports
        self._applied_config = tunnel_config if tunnel_config.tunnels or self._synced else None

    def _detect_ipv6(self) -> None:
        disabled = ipv6.is_disabled(self.runtime.kernel.sysctls, [x.device for x in self.tunnels.links.values()])
        if disabled != self.tunnels.ipv6_disabled:
            self.tunnels.ipv6_disabled = self.steering.ipv6_disabled = disabled
            self._desired = edge_state.DesiredStateCache(self.config, ipv6=not disabled)

    def desired_state(self) -> DesiredState:
        """Return the kernel and BIRD configuration that the edge needs for its tunnels and current pool owners."""
        state = self.persisted.state
        if not state.base.tunnels and not self._synced:
            return DesiredState(is_complete=False)
        kernel = self._desired.kernel(state, frozenset(self.tunnels.links))
        bird = self._desired.bird(state.base, is_resting=self.health.rest.is_resting)
        is_complete = self._applied_config is state.base and not self.tunnels.problems
        self._sweeping = is_complete and not self.queue.pending
        shards = {0, *map(shard_index, state.fence.shard_floor)} if self._swept else range(MAX_SPREAD)
        tables, pending = frozenset(map(self.config.tables.of_shard, shards)), self.queue.prefixes()
        return DesiredState(kernel, tables, bird, pending_prefixes=pending, is_complete=is_complete)

    def after_apply(self) -> None:
        """Update the set of monitored gateways."""
        self._swept |= self._sweeping and not self.runtime.problems.has_retryable
        tunnel_config = self.persisted.state.base
        self.sessions.set_tunnels(tunnel_config.tunnels, self.route_events.routes)
        usable = self._desired.usable(tunnel_config)
        self.health.configure(usable)
        if not edge_state.is_polled(tunnel_config):
            self.poller.set_gateways(())
        dual_stack = (edge_state.device_name(self.config, t) for t in usable.tunnels if t.edge_ipv6)
        failed_checks = disabled_ipv6(self.runtime.kernel.sysctls, dual_stack)
        self.runtime.problems.set_or_clear("ipv6", "".join(check.detail for check in failed_checks))

    async def audit(self) -> None:
        """Check that each pool's routes and WireGuard AllowedIPs point at its owner gateway, and repair them if not."""
        async with self.runtime.kernel_lock:
            in_progress = {*self.moves.draining, *self.queue.pending}
            commands = edge_state.commands(self.persisted.state)
            audited = {pool: command for pool, command in commands.items() if pool not in in_progress}
            await self.moves.audit(audited)
            # This completes the move of a plan that the kernel rejected earlier.
            self.moves.finish(pool for pool in audited if not self.moves.entry_for(pool).error)
