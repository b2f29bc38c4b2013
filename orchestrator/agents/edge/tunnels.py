"""Manages the edge's WireGuard tunnels, one interface per gateway.

Each has the gateway's peer and a parking peer: a dummy that takes the prefixes revoked from the gateway. A tunnel that
cannot be created does not block the others.

WireGuard ignores a handshake that is dated before the peer's previous one. A gateway that boots with an earlier time
would stay locked out, because the edge cannot reach it behind NAT. So the edge resets a peer that has fallen silent.
"""

from collections.abc import Iterable, Mapping

from dataplane.errors import DataplaneError
from dataplane.wireguard.port import PeerUpdate, WireGuard
from fsm.records import AgentBase, Tunnel
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.steering import Lane
from orchestrator.agents.problems import brief
from orchestrator.config.edge_agent import EdgeAgentConfig

SILENT_S = 15.0
"""Silence before a peer is reset. Even a gateway that drops the probes answers them with a keepalive after 10 s."""


class Tunnels:
    """Reconciles the tunnels. `lanes` holds the existing ones and `problems` the errors, both keyed by gateway."""

    def __init__(
        self, config: EdgeAgentConfig, wireguard: WireGuard, parking_key: str, endpoints: Mapping[str, str]
    ) -> None:
        """Create the tunnel manager. `endpoints` has each gateway's last WireGuard endpoint, from the state file."""
        self._config, self._wireguard, self._parking_key = config, wireguard, parking_key
        self.endpoints: Mapping[str, str] = endpoints
        self.lanes: Mapping[str, Lane] = {}
        self.problems: Mapping[str, str] = {}
        self.handshakes: dict[str, float | None] = {}
        """The Unix time of each gateway's last handshake, as read in the latest reconcile pass."""
        self._counters: dict[Lane, int] = {}
        """The bytes received from each peer, as read in that pass."""
        self._activity: dict[Lane, tuple[int, float]] = {}
        """The same, with the time at which each value was first seen."""

    async def ensure(self, base: AgentBase) -> None:
        """Create or update every tunnel. Pool prefixes in AllowedIPs are left to `Steering`."""
        lanes: dict[str, Lane] = {}
        problems: dict[str, str] = {}
        self._counters = {}
        for name, tunnel in edge_state.by_gateway(base).items():
            device = edge_state.device_name(self._config, tunnel)
            lane = Lane(name, device, tunnel.public_key, edge_state.own_prefixes(tunnel))
            try:
                await self._ensure(base, tunnel, lane)
                lanes[name] = lane
            except Exception as error:  # noqa: BLE001 - one tunnel's failure must not affect the others
                problems[name] = brief(error)
                if self.lanes.get(name) == lane:
                    lanes[name] = lane  # keep it: its prefixes may still have to be revoked
        self.lanes, self.problems = lanes, problems
        self.handshakes = {name: self.handshakes.get(name) for name in lanes if name not in problems}
        self.endpoints = {name: endpoint for name, endpoint in self.endpoints.items() if name in lanes}

    def silent(self, now_s: float) -> list[Lane]:
        """Return the tunnels that need a reset, after `ensure`. A new peer has received nothing, and needs none."""
        before, self._activity = self._activity, {}
        for lane, rx_bytes in self._counters.items():
            last = before.get(lane)
            self._activity[lane] = last if last is not None and last[0] == rx_bytes else (rx_bytes, now_s)
        return [lane for lane, (rx_bytes, at_s) in self._activity.items() if rx_bytes and now_s - at_s >= SILENT_S]

    async def reset(self, lanes: Iterable[Lane]) -> None:
        """Recreate the peers that are still silent, with their AllowedIPs. Needs the lock for kernel changes."""
        for lane in lanes:
            try:
                peer = (await self._wireguard.read(lane.device)).peers.get(lane.public_key)
                if peer is not None and peer.rx_bytes == self._counters[lane]:
                    await self._wireguard.update(lane.device, [PeerUpdate(lane.public_key, remove=True)])
                    again = PeerUpdate(lane.public_key, peer.allowed_ips, endpoint=peer.endpoint)
                    await self._wireguard.update(lane.device, [again])
            except DataplaneError as error:
                self.problems = {**self.problems, lane.gateway: brief(error)}

    async def _ensure(self, base: AgentBase, tunnel: Tunnel, lane: Lane) -> None:
        key_file = self._config.wireguard.private_key_file
        await self._wireguard.ensure_device(lane.device, key_file, tunnel.port, base.mtu, f"bgplb:{tunnel.name}")
        peers = (await self._wireguard.read(lane.device)).peers
        updates = [PeerUpdate(k, remove=True) for k in peers if k not in (lane.public_key, self._parking_key)]
        present = peers.get(lane.public_key)
        if present is not None:
            self._counters[lane] = present.rx_bytes
            if present.last_handshake_s is not None:  # a reset erases it
                self.handshakes[lane.gateway] = present.last_handshake_s
        missing = lane.own - (present.allowed_ips if present else frozenset())
        if present is None:
            # After an edge reboot, WireGuard on the gateway takes up to 15 s to start a new handshake. With the last
            # endpoint, the edge can start one at once.
            updates.append(PeerUpdate(lane.public_key, missing, endpoint=self.endpoints.get(lane.gateway)))
        elif missing:
            updates.append(PeerUpdate(lane.public_key, add_allowed_ips=missing))
        if present is not None and present.endpoint is not None and present.last_handshake_s is not None:
            self.endpoints = {**self.endpoints, lane.gateway: present.endpoint}
        if self._parking_key not in peers:
            updates.append(PeerUpdate(self._parking_key))
        if updates:
            await self._wireguard.update(lane.device, updates)
