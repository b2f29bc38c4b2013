"""Keeps a gateway's WireGuard tunnels to the edges configured, and finds those that receive nothing."""

from collections.abc import Callable
from dataclasses import replace

from dataplane.wireguard.port import ANY_PORT, PeerState, PeerUpdate, WireGuard
from dataplane.wireguard.resolver import without_name
from fsm.records import AgentBase, Tunnel
from orchestrator.agents.node import state as node_state
from orchestrator.agents.node.state import NodeState
from orchestrator.agents.node.tunnel_reset import Reviver
from orchestrator.agents.persistence import Kept
from orchestrator.agents.problems import ENDPOINT
from orchestrator.agents.readings import NodeReadings
from orchestrator.agents.runtime import Shell
from orchestrator.config.node_agent import NodeAgentConfig

REVIVE_EVERY_S = 0.25


class Tunnels:
    """One WireGuard interface per edge. `kept` has the tunnel config, and records the endpoints that were set."""

    def __init__(self, shell: Shell, config: NodeAgentConfig, wireguard: WireGuard, kept: Kept[NodeState]) -> None:
        self._shell, self._config, self._wireguard, self._kept = shell, config, wireguard, kept
        self._reviver = Reviver(wireguard, shell.clock, self.change_port)
        self.silent: frozenset[str] = frozenset()
        """Edges whose tunnels currently receive nothing."""

    def by_device(self) -> dict[str, Tunnel]:
        return {node_state.device_name(self._config, tunnel): tunnel for tunnel in self._kept.state.base.tunnels}

    def readings(self) -> NodeReadings:
        tunnels, stamps = self.by_device(), self._reviver.handshakes
        handshakes = {tunnels[device].name: stamp for device, stamp in stamps.items() if device in tunnels}
        return NodeReadings(handshakes, self._reviver.revived)

    async def ensure(self, base: AgentBase) -> None:
        """Create the interfaces of `base`, and give each its edge as the only peer."""
        for tunnel in base.tunnels:
            device = node_state.device_name(self._config, tunnel)
            key_file = self._config.wireguard.private_key_file
            await self._wireguard.ensure_device(device, key_file, None, base.mtu, f"bgplb:{tunnel.name}")
            peers = (await self._wireguard.read(device)).peers
            updates = [PeerUpdate(key, remove=True) for key in peers if key != tunnel.public_key]
            updates += self._peer_updates(tunnel, peers.get(tunnel.public_key), base.keepalive_s)
            if updates:
                await self._wireguard.update(device, list(map(without_name, updates)))  # the reviver resolves names
            state, endpoint = self._kept.state, node_state.endpoint(tunnel)
            if state.endpoints.get(tunnel.name) != endpoint:
                self._kept.soon(replace(state, endpoints={**state.endpoints, tunnel.name: endpoint}))

    async def change_port(self, device: str) -> None:
        """Move a tunnel to a new source port. Its session stays. Raises DataplaneError."""
        if tunnel := self.by_device().get(device):
            key_file, mtu = self._config.wireguard.private_key_file, self._kept.state.base.mtu
            await self._wireguard.ensure_device(device, key_file, ANY_PORT, mtu, f"bgplb:{tunnel.name}")

    async def run(self, on_change: Callable[[], None]) -> None:
        """Periodically reset tunnels that receive nothing, as after an edge reboot. Reports changes of `silent`."""
        while True:
            await self._shell.clock.sleep(REVIVE_EVERY_S)
            with self._shell.problems.contained("silent tunnels"):
                if (silent := await self._reset_silent()) != self.silent:
                    self._shell.log("silent edges changed", silent=sorted(silent), of=len(self.by_device()))
                    self.silent = silent
                    on_change()

    async def _reset_silent(self) -> frozenset[str]:
        devices, keepalive_s = self.by_device(), self._kept.state.base.keepalive_s
        await self._reviver.look({d: self._peer_updates(t, None, keepalive_s) for d, t in devices.items()})
        self._shell.problems.exactly(ENDPOINT, self._reviver.unresolved)
        return frozenset(tunnel.name for device, tunnel in devices.items() if device in self._reviver.silent)

    def _peer_updates(self, tunnel: Tunnel, present: PeerState | None, keepalive_s: int) -> list[PeerUpdate]:
        """Return the WireGuard updates that make the edge's peer, now in state `present`, match `tunnel`.

        AllowedIPs are only added, because replacing them drops packets.
        """
        endpoint, allowed_ips = node_state.endpoint(tunnel), node_state.everywhere(tunnel)
        if present is None:
            return [PeerUpdate(tunnel.public_key, allowed_ips, endpoint=endpoint, keepalive_s=keepalive_s)]
        known = endpoint in (self._kept.state.endpoints.get(tunnel.name), present.endpoint)
        missing = allowed_ips - present.allowed_ips
        keepalive = None if (present.keepalive_s or 0) == keepalive_s else keepalive_s
        if known and not missing and keepalive is None:
            return []
        return [PeerUpdate(tunnel.public_key, missing, endpoint=None if known else endpoint, keepalive_s=keepalive)]
