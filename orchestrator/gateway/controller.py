"""The gateway's pool controller: tunnels to the edges, the return path, BGP announcements and preconditions.

Only a pool's announcement moves in a failover. Everything else is identical on the owner and on every standby.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from logging import INFO, WARNING

from birdctl.apply import Applied
from birdctl.render import gateway_text
from dataplane.errors import DataplaneError
from dataplane.host.sysctl import IPVS_REROUTE
from dataplane.model import Address, KernelState
from dataplane.probe.lan import LanProbe
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.service import by_node_port
from dataplane.wireguard.port import WireGuard
from dataplane.wireguard.userspace import UserspaceWireGuard
from fsm.keys import DesiredKey
from fsm.records import NodePool, PathFault, Precondition, StandbyAnswer, TunnelConfig
from fsm.records.desired import HANDOVER
from fsm.types import Probe
from orchestrator.agent.controller import BirdFragment, Controller, DesiredState
from orchestrator.agent.meter import NodeReadings
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import REJECTED_ON_DISK
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.agent.validation import check_pool, validate_pools
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import marks
from orchestrator.gateway import state as node_state
from orchestrator.gateway.announcer import Announcer
from orchestrator.gateway.application_checks import KnownProtocols
from orchestrator.gateway.backend_choice import with_backend_in_use
from orchestrator.gateway.client_evidence import ClientErrors, ClientEvidence
from orchestrator.gateway.cni import CniAdapter
from orchestrator.gateway.lan_tracker import LanTracker, refuse_lan_hosts
from orchestrator.gateway.orphans import OrphanDetector
from orchestrator.gateway.preconditions import HostChecks
from orchestrator.gateway.reporting import PoolReports, node_report
from orchestrator.gateway.self_fencing import SelfFencing
from orchestrator.gateway.service_checks import CheckContext, RateLimits, ServiceChecks
from orchestrator.gateway.state import NodeState, Uplink
from orchestrator.gateway.tunnels import Tunnels
from orchestrator.process.container import gateway_pod
from orchestrator.store.port import Change
from orchestrator.store.schema.records import decode

DRAIN_TIMEOUT_S = 10.0
ACKNOWLEDGE_TIMEOUT_S = 1.0
"""How long a gateway with nothing to hand over waits for the leader to learn that this is a clean shutdown."""
FINISH_S, RESET_S = 3.0, 1.0
"""How long a gateway that goes down lets its remaining connections finish, and then waits for their resets."""
_POLL_S = 0.05
PATIENT_PROBES_MS = 300
"""From this probe interval on, as in the profile `wan`, the edges sit out the handshake of a new wireguard-go."""


class GatewayPoolController(Controller):
    """The gateway controller that sets up tunnels and reply routing, and announces pools over BGP.

    The `save` callback must have written the node's state to disk when it returns.
    """

    types = frozenset({"pool", "standby"})
    resync_interval_s = 2

    def __init__(
        self,
        runtime: AgentRuntime,
        *,
        config: NodeAgentConfig,
        wireguard: WireGuard,
        lan_probe: LanProbe,
        responder: ProbeNamespace,
        state: NodeState,
        save: Callable[[NodeState], None],
    ) -> None:
        self.runtime = runtime
        self._responder = responder
        self._is_userspace = isinstance(wireguard, UserspaceWireGuard)
        state = replace(state, mask=marks.CNI_SAFE_MARKS.mask if state.mask and marks.is_automatic(config) else 0)
        masked_config = marks.with_mask(config, state.mask)
        self._clock, self._problems, self._log = runtime.clock, runtime.problems, runtime.log
        pools, faults = validate_pools(state.pools)
        self._problems.replace_all(REJECTED_ON_DISK, faults)
        tunnel_config = self._validated(masked_config, state.base, TunnelConfig())
        self.persisted = PersistedState(replace(state, base=tunnel_config, pools=pools), save, self._problems)
        self._pools: dict[str, NodePool] = {}
        """Pools as received from the store. Starts empty, so that nothing is announced from the state file."""
        self._changed = set(pools)
        """The pools that may differ from the persisted state."""
        self._synced = False
        self._orphans = OrphanDetector(runtime.observed_clock)
        self._desired = DesiredState(is_complete=False)
        """Cached, because it is too expensive to recompute on every pass with a thousand pools."""
        self._prepared: NodeState | None = None
        """The state that `_desired` was computed from. `state` may be newer."""
        self._host_inputs: tuple[frozenset[str], bool, frozenset[str]] | None = None
        self._preconditions: tuple[Precondition, ...] = ()
        self.check_context = CheckContext(
            ClientEvidence(self._clock),
            RateLimits(
                state.limited_checks, lambda x: self.persisted.save_async(replace(self.state, limited_checks=x))
            ),
            self._pool_in_use,
            errors=ClientErrors(self._clock),
            protocols=KnownProtocols(
                state.port_protocols, lambda x: self.persisted.save_async(replace(self.state, port_protocols=x))
            ),
        )
        self._services = ServiceChecks(self._clock, responder.name, self._on_service_change, self.check_context)
        self.reports = PoolReports(runtime, self._pools, self._services)
        self._leaving = self._goes_down = self._ends_connections = False
        self._handover: StandbyAnswer | None = None
        self._announcer = Announcer(runtime, self._pools, self._report_pools)
        self.tunnels = Tunnels(runtime, config, wireguard, self.persisted)
        self.lan = LanTracker(runtime, config.lan, lan_probe, self.persisted)
        self._host = HostChecks(runtime, self.lan)
        self.cni = CniAdapter(runtime, masked_config, self.persisted, self._host, self.lan, self.devices)
        ttl_s = config.lease.ttl_ms / 1000
        self._self_fencing = SelfFencing(
            runtime.kernel.netlink, self._clock, self._problems, self._lease_remaining_s, ttl_s
        )
        self._passes = 0
        self._admitting: frozenset[str] = frozenset()
        """The new pools whose rules the current pass installs."""
        lan_probe.on_change = self.report

    @property
    def progress(self) -> int:
        return self._passes + self._announcer.progress

    @property
    def state(self) -> NodeState:
        return self.persisted.state

    @property
    def _config(self) -> NodeAgentConfig:
        return self.cni.config

    def _pool_in_use(self, name: str) -> NodePool | None:
        pool = self._pools.get(name) or self.state.pools.get(name)
        return pool and with_backend_in_use(name, pool, self.state)

    def _validated(self, config: NodeAgentConfig, received: TunnelConfig, before: TunnelConfig) -> TunnelConfig:
        """Return the `received` tunnel config minus invalid entries and tunnels for which no fwmark is left."""
        received = replace(received, pods=None, lan_survey=None)  # these must cause no write to disk and no pass
        valid = self.runtime.validate_tunnel_config(received, before, partial(node_state.device_name, config))
        tunnel_config, self._marks_error = node_state.limit_to_marks(config, valid)
        return tunnel_config

    # ---- desired state ---------------------------------------------------------------------------------------------

    def on_update(self, key: DesiredKey, change: Change) -> None:
        if key.type == "standby":
            if key.name == HANDOVER and self._leaving and change.value is not None:
                self._handover = decode(change.value, StandbyAnswer, change.key)
            return
        self._changed.add(key.name)
        if change.value is not None:
            pool = decode(change.value, NodePool, change.key)
            check_pool(pool)
            refuse_lan_hosts(pool, {self.lan.address, *self._config.lan.targets})
            self._pools[key.name] = pool
        elif self._pools.pop(key.name, None) is not None:
            self.reports.delete(key.name)

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Have the announcements updated. Changes that affect the kernel are persisted, and start a reconcile pass."""
        state = self.state
        if self._synced:  # in the first batch, BIRD may already announce a pool that the state file lacks
            self._announcer.held |= {name for name in self._changed if name in self._pools and name not in state.pools}
        self._synced = True
        self.cni.is_cluster_node |= tunnel_config is not None and tunnel_config.pods is not None
        self._problems.replace_all(REJECTED_ON_DISK, {})
        valid = state.base if tunnel_config is None else self._validated(self._config, tunnel_config, state.base)
        changed, self._changed, settings = self._changed, set(), node_state.host_settings
        differs = any(settings(self._pools.get(name)) != settings(state.pools.get(name)) for name in changed)
        if valid != state.base or differs:
            lan_device = self.lan.last_found.device
            self.persisted.save_async(replace(state, base=valid, pools=dict(self._pools), lan_device=lan_device))
            self.runtime.wake.set()
        self._announcer.wake.set()

    # ---- running ---------------------------------------------------------------------------------------------------

    async def setup(self) -> None:
        """Find the LAN address before other controllers build their rules from it."""
        await self.lan.setup()

    async def run(self) -> None:
        """Run the loops that update BGP announcements, reset silent tunnels and renew expiring tunnel addresses."""
        self.lan.probe.start()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._announcer.run(self._is_configured, self.is_isolated), name="announce")
            group.create_task(self.tunnels.run(self._on_silent_change), name="silent tunnels")
            self_fencing = self._self_fencing.run(self._tunnel_addresses, self._expiring_addresses)
            group.create_task(self_fencing, name="self-fencing")

    def _is_configured(self) -> bool:
        return self._synced and bool(self.state.base.tunnels)

    def _on_silent_change(self) -> None:
        """Have replies without a connection mark rerouted through a tunnel that still works."""
        self.runtime.wake.set()
        self._announcer.wake.set()

    async def close(self) -> None:
        self.lan.probe.close()
        await self._services.close()
        await self.persisted.flush()

    def forwards_without_agent(self) -> bool:
        """Whether the pools can stay here during a restart, which in a pod also replaces BIRD and wireguard-go."""
        if self._expiring_addresses():  # with `onStoreLoss: withdraw`, the tunnels' addresses last only seconds
            return False
        if not gateway_pod():
            return True
        needs_fabric_session = any(pool.serves for pool in self._pools.values())
        pause_looks_dead = self._is_userspace and self.state.base.probe_interval_ms < PATIENT_PROBES_MS
        return not (needs_fabric_session or pause_looks_dead)

    async def drain(self, *, goes_down: bool = False) -> None:
        """Report that this gateway is leaving, and wait up to DRAIN_TIMEOUT_S for the pools that can move.

        If it `goes_down` afterwards, the connections that remain with it are ended within that time too.
        """
        self._leaving, self._goes_down = True, goes_down
        self.report()
        acknowledge_by_s = self._clock.now() + ACKNOWLEDGE_TIMEOUT_S
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                while self._is_handing_over() or (self._handover is None and self._clock.now() < acknowledge_by_s):
                    await self._clock.sleep(_POLL_S)
                if goes_down:
                    await self._end_connections()
        if owned := self.owned():
            self._log(
                "left without a handover",
                level=WARNING,
                pools=sorted(owned),
                reason=self._handover_obstacle() or "timed out",
            )

    async def _end_connections(self) -> None:
        """Let short requests finish, and have the rest reset while this gateway can still tell their backends."""
        end_s = self._clock.now() + FINISH_S
        while self._handover is not None and self._handover.finishing:
            if self._clock.now() >= end_s and not self._ends_connections:
                self._ends_connections = True
                self.report()
            await self._clock.sleep(_POLL_S)
        if self._ends_connections:
            await self._clock.sleep(RESET_S)

    def owned(self) -> set[str]:
        """Return the pools that the leader wants this gateway to announce."""
        return {name for name, pool in self._pools.items() if pool.announce}

    def _handover_obstacle(self) -> str:
        if self._handover is not None:
            return self._handover.missing
        return "" if self.state.base.lan_peers else "there is no other gateway"

    def _is_handing_over(self) -> bool:
        owned = self.owned()
        return not owned.issuperset(self._announcer.announced) or bool(owned and not self._handover_obstacle())

    # ---- reconciling -----------------------------------------------------------------------------------------------

    async def prepare(self) -> None:
        """Set up the probe responder, the nft rules and the tunnels.

        The rules precede the tunnels, because a flow that arrived before its NAT rule would never be translated.
        """
        self._passes += 1
        self._admitting = frozenset(self._announcer.held)
        self._remove_orphans()
        while True:  # a tunnel config that arrives meanwhile must not skip these steps
            before = self.state.base
            await self.cni.adapt()
            await self.persisted.flush()
            if self.state.base == before:
                break
        tunnel_config = self.state.base
        self.lan.probe.set_targets(sorted(self.lan.targets()), tunnel_config.probe_interval_ms)
        if tunnel_config.tunnels or self._synced:  # without any desired state, nothing may be removed
            lacked_ipv6 = self._prepared is not None and not node_state.has_ipv6(self._prepared.base)
            had_tunnels = self._prepared is not None and bool(self._prepared.base.tunnels)
            self._desired = self._compute_desired()
            await self._ensure_responder(tunnel_config)
            await self.runtime.reconciler.ensure_rules()
            if had_tunnels and lacked_ipv6 and node_state.has_ipv6(tunnel_config):
                # The return path precedes the tunnels and forwards, or the first replies would take the home line.
                with suppress(DataplaneError):  # the end of the pass tries again, and reports it
                    await self.runtime.reconciler.converge()
            await self.tunnels.ensure(tunnel_config)

    def faults(self) -> Sequence[PathFault]:
        return self.cni.faults

    async def _ensure_responder(self, tunnel_config: TunnelConfig) -> None:
        """Set up the network namespace that answers the edges' probes.

        If its IPv6 setup fails, report that and fall back to IPv4 only, so that the tunnels are still created.
        """
        responder = self._responder
        if self.state.min_device_mtu:  # it fragments what Cilium sends into a tunnel
            responder = replace(responder, receive_mtu=self.state.min_device_mtu)
        with self._problems.capture("IPv6 probe responder"):
            if node_state.has_ipv6(tunnel_config):
                await responder.with_ipv6(unnumbered=self.state.unnumbered).ensure(self.runtime.kernel.netlink)
                return
        await responder.ensure(self.runtime.kernel.netlink)

    async def after_apply(self) -> None:
        """Announce new pools and update the service health checks, now that their routes and rules are installed."""
        if self._admitting:
            self._announcer.held -= self._admitting
            self._announcer.wake.set()
        if self._prepared is not None:
            checks, own = node_state.health_checks(self._prepared.pools), self.lan.interface_addresses
            self._services.configure({name: by_node_port(check, own) for name, check in checks.items()})

    def _remove_orphans(self) -> None:
        session = self.runtime.store_session
        if session is None or not session.mirror.ready.is_set():
            return
        prefix = self.runtime.keys.prefix_of(DesiredKey, "node", self._config.name, "pool")
        accept = self.state.base.accept
        expired = self._orphans.find(self._pools, lambda pool: session.mirror.get(prefix + pool) is not None, accept)
        for pool in expired:
            self._log("orphaned pool removed after a store restore", pool=pool)
            del self._pools[pool]
            self.reports.delete(pool)
        if expired:
            self._changed |= expired
            self.on_batch_end(None)

    def desired_state(self) -> DesiredState:
        """Return what `prepare` computed. Later updates wait for the next pass, which creates their tunnels."""
        return self._desired

    def _compute_desired(self) -> DesiredState:
        state, ipvs = self.state, bool(self.runtime.kernel.sysctls.read([IPVS_REROUTE]))
        host_inputs = self.tunnels.silent, ipvs, self.lan.subnets()
        if self._prepared is state and self._host_inputs == host_inputs:
            return self._desired
        self._prepared, self._host_inputs = state, host_inputs
        kernel = node_state.kernel_state(self._config, state, self._responder, ipvs, self.tunnels.silent)
        bird = node_state.bird_config(self._config, state.base, state.unnumbered)
        peers = tuple(session.name for session in bird.sessions) if bird else ()
        return DesiredState(
            replace(kernel, nft=node_state.nft_table(self._config, state, self._responder, self.lan.subnets())),
            tables=frozenset(node_state.tables(self._config, state.base)),
            bird=(BirdFragment("pools", gateway_text(bird), peers),) if bird else (),
            leased=self._expiring_addresses(),
        )

    def uplink(self) -> Uplink | None:
        """Return the routing table and tunnel interfaces for egress through an edge; None without a tunnel."""
        tunnel_config = self.state.base
        for tunnel in node_state.default_tunnel(tunnel_config, self.tunnels.avoided()):
            ends = (tunnel.edge_ipv4, tunnel.gateway_ipv4), (tunnel.edge_ipv6, tunnel.gateway_ipv6)
            return Uplink(node_state.reply_table(self._config, tunnel), self.devices(), tuple(filter(all, ends)))
        return None

    def pools(self) -> dict[str, NodePool]:
        """Return a copy of the pools from the store or, until it has answered, from the state file."""
        return dict(self._pools if self._synced else self.state.pools)

    def devices(self) -> tuple[str, ...]:
        return tuple(self.tunnels.by_device())

    def is_isolated(self) -> bool:
        """Return whether this gateway currently receives nothing from any edge through its tunnels."""
        return len(self.tunnels.silent) == len(self.state.base.tunnels)

    def _tunnel_addresses(self) -> frozenset[Address]:
        return node_state.tunnel_addresses(self._config, self.state.base, self.state.unnumbered)

    def _expiring_addresses(self) -> frozenset[Address]:
        return node_state.leased_addresses(self._config, self.state.base, self.state.unnumbered)

    def has_lease(self) -> bool:
        """Return whether etcd has answered lately, so that the desired state is probably current."""
        return self._synced and self._lease_remaining_s() > 0

    def _lease_remaining_s(self) -> float:
        return self.runtime.store_session.lease_remaining_s() if self.runtime.store_session is not None else 0.0

    async def check(self, observed: KernelState | None) -> tuple[Precondition, ...]:
        """Run the readiness checks, and have BIRD's exports read back if that is due."""
        config, tunnel_config, desired = self._config, self.state.base, self._desired.kernel
        try:
            self._preconditions = await self._host.run(config, tunnel_config, desired, observed, self._marks_error)
        except DataplaneError as error:
            self._preconditions = (Precondition("kernel", False, str(error)),)
        self.lan.follow()
        self.cni.check(config, tunnel_config)
        if self.reports.is_stale(self._preconditions) or await self._announcer.needs_read_back():
            self._announcer.wake.set()
        return self._preconditions

    # ---- reporting -------------------------------------------------------------------------------------------------

    def readings(self) -> NodeReadings:
        return self.tunnels.readings()

    def report(self) -> None:
        lan, targets = self._config.lan, len(self.lan.targets())
        configured = {*lan.targets} - {self.lan.address}
        silent, handshakes_s = self.tunnels.silent, self.readings().handshakes
        report = node_report(
            self.runtime, self.lan.probe, targets, configured, silent, leaving=self._leaving, handshakes_s=handshakes_s
        )
        self.runtime.publish(replace(report, goes_down=self._goes_down, ends_connections=self._ends_connections))

    def _report_pools(self, pools: dict[str, NodePool], applied: Applied | None, error: str) -> None:
        self.reports.publish(pools, applied, error, self._preconditions, node_state.prefixes(self.state.pools))

    def _on_service_change(self, pool: str) -> None:
        result, error = self._services.result(pool)
        self._log(
            "health check",
            level=WARNING if result == Probe.FAILING else INFO,
            pool=pool,
            result=str(result),
            error=error,
        )
        self.reports.republish(pool)
