"""The simulated network between edges and gateways: reachability, BGP sessions and learned routes."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from random import Random
from typing import TYPE_CHECKING

from fsm.health import rest
from fsm.records import Tunnel
from tests.sim.uplinks import Uplink
from tests.sim.virtual_time import NO_PROCESS, Call, VirtualLoop

if TYPE_CHECKING:
    from tests.sim.hosts import AgentHost, EdgeHost, GatewayHost

DETECT_S = 0.15
"""BFD, 3 x 50 ms."""
DEBOUNCE_S = 0.0005
"""Changes within this time are looked at together."""


class SimNetwork:
    """All links between hosts. Call `changed` whenever connectivity may have changed."""

    def __init__(self, loop: VirtualLoop, random: Random) -> None:
        self._loop, self._random = loop, random
        self.edges: Mapping[str, EdgeHost] = {}
        self.gateways: Mapping[str, GatewayHost] = {}
        self.cut: set[tuple[str, str]] = set()
        """Pairs of machines: nothing passes from the first to the second."""
        self.lan_cut: set[str] = set()
        """Gateways that are off the cluster's LAN."""
        self.house_of: dict[str, str] = {}
        """The house of each gateway that is not in the first one. All houses have the same address range."""
        self.router_macs: dict[str, str] = {}
        """By house, for a router that has been replaced; the first house is ""."""
        self._up: dict[tuple[str, str], str] = {}
        """Sessions that are up: edge and gateway to the edge's device."""
        self._pending_sessions: dict[tuple[str, str], Call] = {}
        """Sessions that are about to go up or down."""
        self._noted = False
        self.random = random
        self.packets = False
        """Whether probes travel packet by packet, over `uplinks`, with a round trip of `rtt_s`."""
        self.rtt_s = 0.0
        self.uplinks = defaultdict(Uplink)
        self.probes, self.replies = Counter(), Counter()
        self.starved: set[str] = set()
        """Gateways whose BFD packets are stuck in a queue."""
        self.detect_s = DETECT_S
        self.lan_router = ""
        """If set, the gateways ping this address too, with the product's own LAN probe."""

    def changed(self) -> None:
        if not self._noted:
            self._noted = True
            self._loop.call_later(DEBOUNCE_S, self._update, context=NO_PROCESS)

    # ---- reachability ------------------------------------------------------------------------------------------------

    def can_receive(self, host: AgentHost, public_key: str) -> bool:
        """Whether packets of that peer arrive at a host."""
        for other in (*self.edges.values(), *self.gateways.values()):
            if other.public_key == public_key and (other.name, host.name) not in self.cut:
                edge, gateway = (host.name, other.name) if other.name in self.gateways else (other.name, host.name)
                return edge in self.edges and gateway in self.gateways and bool(self.device(edge, gateway))
        return False

    def device(self, edge: str, gateway: str) -> str:
        """The edge's device towards that gateway, if both are on and know each other's key; else nothing."""
        one, other = self.edges[edge], self.gateways[gateway]
        if not (one.powered and other.powered):
            return ""
        there = any(
            one.public_key in state.peers and state.public_key == other.public_key
            for state in other.tunnels.devices.values()
        )
        here = (
            name
            for name, state in one.tunnels.devices.items()
            if other.public_key in state.peers and state.public_key == one.public_key
        )
        return next(here, "") if there else ""

    def _is_connected(self, edge: str, gateway: str) -> bool:
        return not self.cut & {(edge, gateway), (gateway, edge)}

    def on_lan(self, host: GatewayHost) -> set[str]:
        """Addresses that answer a gateway on the cluster's LAN."""
        if not host.powered or host.name in self.lan_cut:
            return set()
        return {self.lan_router} | {other.lan_address for other in self.neighbours(host)}

    def neighbours(self, host: GatewayHost) -> list[GatewayHost]:
        """The other gateways that a gateway's packets reach on its LAN."""
        house = self.house_of.get(host.name, "")
        plugged_in = [each for each in self.gateways.values() if each.powered and each.name not in self.lan_cut]
        together = [each for each in plugged_in if self.house_of.get(each.name, "") == house]
        return [each for each in together if each is not host] if host in together else []

    # ---- sessions and routes -----------------------------------------------------------------------------------------

    def _update(self) -> None:
        self._noted = False
        for edge in self.edges.values():
            for gateway in self.gateways.values():
                device = self.device(edge.name, gateway.name)
                passes = bool(device) and self._is_connected(edge.name, gateway.name)
                self._update_path(edge, gateway, passes)
                self._update_session(edge, gateway, device, passes)
            self._update_signal_table(edge)
        for gateway in self.gateways.values():
            if gateway.lan is not None and gateway.process is not None:
                gateway.lan.poll()

    def _update_path(self, edge: EdgeHost, gateway: GatewayHost, passes: bool) -> None:
        """Probes come back where the gateway forwards them."""
        good = passes and gateway.forwards and gateway.kernel.ruleset is not None
        for device, state in edge.tunnels.devices.items():
            if gateway.public_key in state.peers and edge.paths.get(device, (None, 0.0))[0] != good:
                edge.paths[device] = (good, self._loop.now)
                for probe in [probe for probe in edge.probes if probe.device == device]:
                    probe.path_changed()

    def _update_session(self, edge: EdgeHost, gateway: GatewayHost, device: str, passes: bool) -> None:
        key = (edge.name, gateway.name)
        able = passes and edge.bird.alive and gateway.bird.alive and bool(edge.bird.text and gateway.bird.text)
        able = able and gateway.name.replace("-", "_") in edge.bird.text and gateway.name not in self.starved
        address = next((each.gateway_ipv4 for each in self._tunnels(edge) if each.name == gateway.name), "")
        if able or key not in self._up:  # a change of timers needs the gateway's consent
            is_slow = able and f"interval {rest.BFD_INTERVAL_MS} ms" in edge.bird.text
            (set.add if is_slow else set.discard)(edge.bird.bfd_slow, address)
        if able == (key in self._up):
            if key in self._pending_sessions:
                self._pending_sessions.pop(key).cancel()
        elif key not in self._pending_sessions:
            # A killed BIRD's connections are closed, but a dead host or link is silent.
            falls_s = 0.003 if passes else self.detect_s * self._random.uniform(0.75, 1.05)
            if address in edge.bird.bfd_slow and not passes:
                falls_s = rest.BFD_INTERVAL_MS / 1000 * self._random.uniform(2, 3)
            seconds = self._random.uniform(0.3, 1.5) + 4 * self.rtt_s if able else falls_s + self.rtt_s / 2
            self._pending_sessions[key] = self._loop.call_later(
                seconds, self._set_session, key, device if able else "", context=NO_PROCESS
            )

    def end_session(self, edge: str, gateway: str) -> None:
        """The edge learns that the gateway has given up their session."""
        self._up.pop((edge, gateway), None)
        if turning := self._pending_sessions.pop((edge, gateway), None):
            turning.cancel()
        self.changed()

    def _set_session(self, key: tuple[str, str], device: str) -> None:
        self._pending_sessions.pop(key)
        if device:
            self._up[key] = device
        else:
            self._up.pop(key, None)
        self.changed()

    def _update_signal_table(self, edge: EdgeHost) -> None:
        """The edge's signal table, as its sessions have it; a dead BIRD leaves it as it is until it is back."""
        if not edge.bird.alive:
            return
        wanted: dict[str, str] = {}
        edge.bird.bfd_up = set()
        for tunnel in self._tunnels(edge):
            device = self._up.get((edge.name, tunnel.name))
            if device is not None:
                edge.bird.bfd_up.add(tunnel.gateway_ipv4)
                wanted[f"{tunnel.probe_ipv4}/32"] = device
                for prefix in self.gateways[tunnel.name].bird.announces():
                    if prefix in edge.bird.text:
                        wanted.setdefault(prefix, device)
        for prefix in [*edge.signal_table, *wanted]:
            device = wanted.get(prefix)
            if device != edge.signal_table.get(prefix):
                if device is None:
                    del edge.signal_table[prefix]
                else:
                    edge.signal_table[prefix] = device
                if edge.signals is not None and edge.process is not None:
                    self._loop.call_soon(edge.signals.notify, prefix, device, context=edge.signals.context)

    def _tunnels(self, edge: EdgeHost) -> tuple[Tunnel, ...]:
        return edge.agent.state.base.tunnels if edge.agent is not None else ()
