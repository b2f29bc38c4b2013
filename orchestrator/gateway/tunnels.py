"""Keeps a gateway's WireGuard tunnels configured, and resets those that are silent or work only one way.

It also keeps outbound traffic off the edges of silent tunnels.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from birdctl import names
from birdctl.commands import Bird
from birdctl.errors import BirdError
from birdctl.render import BGP_PORT
from dataplane.errors import DataplaneError
from dataplane.probe.service import path_error
from dataplane.wireguard.port import ANY_PORT, PeerState, PeerUpdate, WireGuard
from dataplane.wireguard.resolver import Resolver, host_name, without_name
from fsm.hold_down import HoldDown
from fsm.ports import Clock
from fsm.records import Tunnel, TunnelConfig
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import NodeReadings
from orchestrator.agent.persistence import PersistedState
from orchestrator.agent.problems import ENDPOINT
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway import state as node_state
from orchestrator.gateway.state import NodeState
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


SILENT_S = 1.0
"""A tunnel that received nothing for this long is reported as silent."""
RESET_AFTER_S = 2.0
"""Silence before the first reset. A session survives a one-second outage, or a one-second queue filling up."""
FAST_RETRY_S = 0.5
"""Interval between the first resets: enough for a handshake over 300 ms of round trip, once the queues have drained."""
FAST_PHASE_S = 4.5
"""Silence after which the interval becomes SLOW_RETRY_S."""
SLOW_RETRY_S = 2.5
"""Enough for 300 ms plus a one-second queue each way. Also the longest that a rebooted edge waits for a handshake."""


@dataclass(slots=True)
class _Activity:
    """When a tunnel last received something, and when it is reset unless it receives more."""

    rx_bytes: int
    received_s: float
    reset_at_s: float
    resets: int = 0
    """Number of resets since `received_s`."""


@dataclass(slots=True)
class _Addresses:
    """The numeric endpoints that a tunnel's host name resolves to, and the one that it last used."""

    resolved: tuple[str, ...] = ()
    used: str | None = None

    def choose(self, advance: bool) -> str | None:
        """Return the edge endpoint for the next WireGuard handshake: the current one, or the next if `advance`.

        If DNS no longer lists the current endpoint, return the first that it lists; if it lists none, keep the current.
        """
        if self.used in self.resolved:
            return self.resolved[(self.resolved.index(self.used) + advance) % len(self.resolved)]
        return self.resolved[0] if self.resolved else self.used


class TunnelResetter:
    """Polls each tunnel's receive counter and resets the tunnels that stay silent.

    A rebooted edge has lost its sessions, and cannot rely on reaching a gateway behind NAT. WireGuard starts a new
    handshake only after 15 s without a reply (KEEPALIVE_TIMEOUT + REKEY_TIMEOUT). Removing and re-adding the peer
    starts one at once, but discards the session and any handshake in flight. So resets back off until they outlast the
    round trip of a congested path. On a healthy tunnel the edge's probes and BFD arrive several times a second.

    A NAT router or firewall on the path may hold a dead entry for the tunnel's flow, which the handshakes themselves
    keep from expiring. So once the first resets have not helped, each comes from a new source port.
    """

    def __init__(
        self, wireguard: WireGuard, clock: Clock, change_port: Callable[[str], Awaitable[None]] | None
    ) -> None:
        """`change_port` moves the named interface to a new UDP source port."""
        self._wireguard, self._clock, self._change_port = wireguard, clock, change_port
        self._handshake_seen_s: dict[str, float] = {}
        """When each device's entry in `handshakes` last changed, on `clock`."""
        self._resolver = Resolver(clock)
        self._activity: dict[str, _Activity] = {}
        self._addresses: dict[str, _Addresses] = {}
        self.resets = 0
        """Number of resets."""
        self.handshakes: dict[str, float | None] = {}
        """Unix seconds of each device's last handshake, as last read."""
        self.silent: frozenset[str] = frozenset()
        """Devices that received nothing for SILENT_S, lack their peer, or cannot be read."""

    @property
    def unresolved(self) -> Mapping[str, str]:
        """A message for each endpoint name that does not resolve at present."""
        return self._resolver.problems()

    def resolved_addresses(self) -> set[str]:
        return self._resolver.known_addresses()

    async def poll(self, peers: Mapping[str, Sequence[PeerUpdate]]) -> None:
        """Check each tunnel once and reset those that have stopped receiving, without waiting for DNS.

        `peers` maps each WireGuard interface to the updates that recreate its peer.
        """
        self.handshakes = {device: self.handshakes.get(device) for device in peers}
        self._handshake_seen_s = {device: self._handshake_seen_s.get(device, self._clock.now()) for device in peers}
        self._activity = {device: entry for device, entry in self._activity.items() if device in peers}
        self._addresses = {device: entry for device, entry in self._addresses.items() if device in peers}
        self._resolver.retain({updates[0].endpoint for updates in peers.values()})
        silent: set[str] = set()
        for device, updates in peers.items():
            try:
                if not await self._poll_tunnel(device, updates):
                    silent.add(device)
            except DataplaneError:
                self._activity.pop(device, None)  # reconciliation meets the same error and reports it
                silent.add(device)
        self.silent = frozenset(silent)

    async def _poll_tunnel(self, device: str, updates: Sequence[PeerUpdate]) -> bool:
        """Reset a tunnel's peer or update its endpoint if needed, and return whether the tunnel receives traffic."""
        key, endpoint = updates[0].public_key, updates[0].endpoint
        state = (await self._wireguard.read(device)).peers.get(key)
        if state is None:
            self.handshakes[device] = None
            return False
        now = self._clock.now()
        activity = self._observe(device, state, now)
        receiving, due = now - activity.received_s < SILENT_S, now >= activity.reset_at_s
        # Without a session, the edge's own handshake attempts may be all that ends each silence.
        unanswered = state.last_handshake_s is None and now - self._handshake_seen_s[device] >= FAST_PHASE_S
        if endpoint is not None and host_name(endpoint) is not None:
            addresses = self._addresses.setdefault(device, _Addresses())
            previous, addresses.resolved = addresses.resolved, self._resolver.poll(endpoint, urgent=not receiving)
            addresses.used = state.endpoint or addresses.used
            # An address that had a session gets a second try: most likely the edge has rebooted.
            endpoint = addresses.choose(advance=due and state.endpoint is not None and state.last_handshake_s is None)
            if endpoint is None:
                return receiving
            if state.endpoint is None:
                due = True  # its first handshake went nowhere, and WireGuard would wait 5 s with the next
            elif not due and addresses.resolved != previous and endpoint != state.endpoint:
                # This keeps the session. If the new address is wrong, the edge's next packet restores the old one.
                await self._wireguard.update(device, [PeerUpdate(key, endpoint=endpoint)])
        if due:
            # In two calls: in one, the peer would keep its session.
            await self._wireguard.update(device, [PeerUpdate(key, remove=True)])
            try:
                if self._change_port and (unanswered or now - activity.received_s >= FAST_PHASE_S):
                    await self._change_port(device)
            finally:
                await self._wireguard.update(device, [replace(updates[0], endpoint=endpoint), *updates[1:]])
            activity.rx_bytes = 0
            activity.reset_at_s = now + (FAST_RETRY_S if now - activity.received_s < FAST_PHASE_S else SLOW_RETRY_S)
            activity.resets += 1
            self.resets += not receiving
        return receiving

    def _observe(self, device: str, state: PeerState, now: float) -> _Activity:
        if self.handshakes[device] != state.last_handshake_s:
            self.handshakes[device], self._handshake_seen_s[device] = state.last_handshake_s, now
        activity = self._activity.get(device)
        if activity is None or activity.rx_bytes != state.rx_bytes:
            # The first packet after a reset is the handshake response. Data follows a whole round trip later.
            timeout_s = SLOW_RETRY_S if activity is not None and activity.resets else RESET_AFTER_S
            activity = self._activity[device] = _Activity(state.rx_bytes, now, now + timeout_s)
        return activity


LEAVE_AFTER_S, RETURN_AFTER_S = 5.0, 30.0
"""The second also lets a returning edge learn where the pools have moved."""


class AvoidedEdges:
    """Decides when outbound traffic changes between independent edges. No I/O.

    `names` are the edges that outbound traffic avoids, because they were silent while another was not.

    Each edge has its own public address, so a change breaks every outbound connection. A short outage would not.
    """

    def __init__(self) -> None:
        self.names: frozenset[str] = frozenset()
        self._changing = HoldDown[str]()

    def update(self, edges: Collection[str], silent: frozenset[str], now: float) -> bool:
        """Record which of the `edges` are `silent`, and return whether `names` has changed."""
        before = self.names
        changing = () if silent.issuperset(edges) else before ^ silent
        self._changing.track(changing, now)
        for edge in changing:
            if edge in self._changing.lasted(LEAVE_AFTER_S if edge in silent else RETURN_AFTER_S, now):
                self.names ^= {edge}
                del self._changing[edge]
        if self.names.issuperset(edges):
            self.names &= silent
        return self.names != before


ONE_WAY_INTERVAL_S = 2.5
"""Between two tests, and the timeout of each: 300 ms of round trip plus a one-second queue each way."""
FIRST_CHANGE_AFTER, NEXT_CHANGE_AFTER = 3, 12
"""Failed tests in a row before the first change of port, and between later ones. Each loses the packets in flight."""


async def _times_out(tunnel: Tunnel) -> bool:
    return (
        await path_error(tunnel.edge_ipv4, BGP_PORT, tunnel.gateway_ipv4, None, ONE_WAY_INTERVAL_S) == errno.ETIMEDOUT
    )


class OneWayTunnels(Controller):
    """Moves a tunnel to a new source port if it receives the edge's packets but its own do not arrive.

    It tests each tunnel whose BGP session is down with a TCP handshake, which the edge answers even without BIRD.

    A dead NAT entry can do that, as after a router's change to another uplink. `TunnelResetter` sees no silence then.
    """

    def __init__(
        self,
        runtime: AgentRuntime,
        tunnels: Tunnels,
        bird: Bird,
        times_out: Callable[[Tunnel], Awaitable[bool]] = _times_out,
    ) -> None:
        self._runtime, self._tunnels, self._bird, self._times_out = runtime, tunnels, bird, times_out
        self._failures: dict[str, int] = {}

    async def run(self) -> None:
        while True:
            with self._runtime.problems.capture("one-way tunnels"):
                await asyncio.gather(self._runtime.clock.sleep(ONE_WAY_INTERVAL_S), self.test())

    async def test(self) -> None:
        """Test the suspect tunnels once, and change the port of those that have failed often enough."""
        suspects = await self._without_session()
        results = await asyncio.gather(*map(self._times_out, suspects.values()))
        failed = (device for device, timed_out in zip(suspects, results, strict=True) if timed_out)
        self._failures = {device: self._failures.get(device, 0) + 1 for device in failed}
        for device, count in self._failures.items():
            if count % NEXT_CHANGE_AFTER == FIRST_CHANGE_AFTER:
                self._runtime.log("the edge does not answer; changing the source port", edge=suspects[device].name)
                await self._tunnels.change_port(device)

    async def _without_session(self) -> dict[str, Tunnel]:
        """Return the tunnels that receive but have no BGP session, by interface. Without BIRD, none can be judged."""
        tunnels = {d: t for d, t in self._tunnels.by_device().items() if t.name not in self._tunnels.silent}
        try:
            established = {row.name for row in await self._bird.protocols() if row.up} if tunnels else set()
        except BirdError:
            return {}
        return {device: t for device, t in tunnels.items() if names.session_protocol(t.name) not in established}
