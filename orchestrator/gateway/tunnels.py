"""Keeps a gateway's WireGuard tunnels to the edges configured, and finds those that receive nothing."""

from collections.abc import Callable
from dataclasses import replace

from dataplane.wireguard.port import ANY_PORT, PeerState, PeerUpdate, WireGuard
from dataplane.wireguard.resolver import without_name
from fsm.records import Tunnel, TunnelConfig
from orchestrator.agent.meter import NodeReadings
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import ENDPOINT
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from orchestrator.gateway.outbound_edge import AvoidedEdges
from orchestrator.gateway.state import NodeState
from orchestrator.gateway.tunnel_reset import TunnelResetter
from orchestrator.tasks.periodic import IDLE_TICK_S, Periodic

POLL_INTERVAL_S = 0.25


class Tunnels:
    """One WireGuard interface per edge. `persisted` has the tunnel config, and records the endpoints that were set."""

    def __init__(
        self, runtime: AgentRuntime, config: NodeAgentConfig, wireguard: WireGuard, persisted: PersistedState[NodeState]
    ) -> None:
        self._runtime, self._config, self._wireguard, self._persisted = runtime, config, wireguard, persisted
        self._resetter = TunnelResetter(wireguard, runtime.clock, self.change_port)
        self._avoided = AvoidedEdges()
        self.silent: frozenset[str] = frozenset()
        """Edges whose tunnels currently receive nothing."""

    def avoided(self) -> frozenset[str]:
        """Return the edges that outbound traffic should not use."""
        return self._avoided.names if self._persisted.state.base.independent_edges else self.silent

    def by_device(self) -> dict[str, Tunnel]:
        return {node_state.device_name(self._config, tunnel): tunnel for tunnel in self._persisted.state.base.tunnels}

    def resolved_addresses(self) -> set[str]:
        """Return the addresses of the edges whose endpoint is a name."""
        return self._resetter.resolved_addresses()

    def readings(self) -> NodeReadings:
        tunnels, times = self.by_device(), self._resetter.handshakes
        handshakes = {tunnels[device].name: at_s for device, at_s in times.items() if device in tunnels}
        return NodeReadings(handshakes, self._resetter.resets)

    async def ensure(self, tunnel_config: TunnelConfig) -> None:
        """Create the interfaces of `tunnel_config`, and give each its edge as the only peer."""
        for tunnel in tunnel_config.tunnels:
            device = node_state.device_name(self._config, tunnel)
            key_file, mtu = self._config.wireguard.private_key_file, self._persisted.state.device_mtu
            await self._wireguard.ensure_device(device, key_file, None, mtu, f"bgplb:{tunnel.name}")
            peers = (await self._wireguard.read(device)).peers
            updates = [PeerUpdate(key, remove=True) for key in peers if key != tunnel.public_key]
            updates += self._peer_updates(tunnel, peers.get(tunnel.public_key), tunnel_config.keepalive_s)
            if updates:
                await self._wireguard.update(device, list(map(without_name, updates)))  # the resetter resolves names
            state, endpoint = self._persisted.state, node_state.endpoint(tunnel)
            if state.endpoints.get(tunnel.name) != endpoint:
                self._persisted.save_async(replace(state, endpoints={**state.endpoints, tunnel.name: endpoint}))

    async def change_port(self, device: str, port: int = ANY_PORT) -> None:
        """Move a tunnel to a new source port. Its session stays. Raises DataplaneError."""
        if tunnel := self.by_device().get(device):
            key_file, mtu = self._config.wireguard.private_key_file, self._persisted.state.device_mtu
            await self._wireguard.ensure_device(device, key_file, port, mtu, f"bgplb:{tunnel.name}")

    async def run(self, on_change: Callable[[], None]) -> None:
        """Periodically reset tunnels that receive nothing, as after an edge reboot. Reports changes of `silent`."""
        async for job in Periodic(self._runtime.clock, POLL_INTERVAL_S, self._runtime.pace, at_once=False):
            # With several edges, clients are sent away from a dead one only once its silence is noticed.
            job.idle_s = 0.0 if len(self._persisted.state.base.tunnels) > 1 else IDLE_TICK_S
            with self._runtime.problems.capture("silent tunnels"):
                if (silent := await self._reset_silent()) != self.silent:
                    self._runtime.log("silent edges changed", silent=sorted(silent), of=len(self.by_device()))
                    self.silent = silent
                    self._runtime.pace.wake()
                    on_change()
                if (base := self._persisted.state.base).independent_edges:
                    edges = [tunnel.name for tunnel in base.tunnels]
                    if self._avoided.update(edges, silent, self._runtime.observed_clock.now()):
                        on_change()

    async def _reset_silent(self) -> frozenset[str]:
        devices, keepalive_s = self.by_device(), self._persisted.state.base.keepalive_s
        await self._resetter.poll({d: self._peer_updates(t, None, keepalive_s) for d, t in devices.items()})
        self._runtime.problems.replace_all(ENDPOINT, self._resetter.unresolved)
        return frozenset(tunnel.name for device, tunnel in devices.items() if device in self._resetter.silent)

    def _peer_updates(self, tunnel: Tunnel, peer_state: PeerState | None, keepalive_s: int) -> list[PeerUpdate]:
        """Return the WireGuard updates that make the edge's peer, now in state `peer_state`, match `tunnel`.

        AllowedIPs are only added, because replacing them drops packets.
        """
        endpoint, allowed_ips = node_state.endpoint(tunnel), node_state.edge_allowed_ips(tunnel)
        if peer_state is None:
            return [PeerUpdate(tunnel.public_key, allowed_ips, endpoint=endpoint, keepalive_s=keepalive_s)]
        known = endpoint in (self._persisted.state.endpoints.get(tunnel.name), peer_state.endpoint)
        missing = allowed_ips - peer_state.allowed_ips
        keepalive = None if (peer_state.keepalive_s or 0) == keepalive_s else keepalive_s
        if known and not missing and keepalive is None:
            return []
        return [PeerUpdate(tunnel.public_key, missing, endpoint=None if known else endpoint, keepalive_s=keepalive)]
