"""The edge controller that collects each tunnel's RTT, jitter, loss, handshake age, source, and BGP and BFD state."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import inf

from birdctl import names
from birdctl.commands import Bird, ProtocolState
from dataplane.probe.prober import ProbeState
from fsm.records import Tunnel
from fsm.records.telemetry import BfdState, BgpState, TunnelsReport, TunnelTelemetry
from orchestrator.agent.controller import Controller
from orchestrator.agent.meter import has_measurements
from orchestrator.edge.controller import EdgePoolController
from orchestrator.tasks.idle import Pace
from orchestrator.tasks.periodic import Periodic

POLL_S, IDLE_POLL_S = 1.0, 6.0
REPORT_INTERVAL_S, IDLE_REPORT_INTERVAL_S = 10.0, 30.0
"""Measurements are published this often. A change of state is published at once."""

_BGP = {str(state): str(state) for state in BgpState} | {"Passive": str(BgpState.ACTIVE)}
"""BIRD calls the state Active of a session that only listens Passive."""
_BFD = frozenset(map(str, BfdState))


class TunnelMonitor(Controller):
    """Publishes the state of an edge's tunnels. `bird` is a connection of its own, so that nothing waits for it."""

    def __init__(
        self,
        pools: EdgePoolController,
        bird: Bird,
        wall_ms: Callable[[], int],
        pace: Pace | None = None,
        source_of: Callable[[str], str | None] = lambda _gateway: None,
    ) -> None:
        self._source_of = source_of
        self._pace = pace or Pace()
        self._pools, self._runtime, self._bird, self._wall_ms = pools, pools.runtime, bird, wall_ms
        self.latest: Mapping[str, TunnelTelemetry] = {}
        """By gateway, as of the last poll."""
        self._reported_s = -inf

    async def run(self) -> None:
        async for _ in Periodic(self._runtime.clock, POLL_S, self._pace, IDLE_POLL_S):
            await self.poll()

    async def poll(self) -> None:
        """Collect the state of all tunnels once, and publish it if it has changed or is due."""
        tunnels = self._pools.state.base.tunnels
        sessions = await self._sessions(tunnels)
        found = {each.name: self._with_path(each.name, sessions.get(each.name, TunnelTelemetry())) for each in tunnels}
        before, self.latest = self.latest, found
        runtime, now = self._runtime, self._runtime.clock.now()
        due_s = self._reported_s + (IDLE_REPORT_INTERVAL_S if self._pace.is_idle else REPORT_INTERVAL_S)
        if runtime.store_session is not None and (now >= due_s or _states(found) != _states(before)):
            self._reported_s = now
            runtime.store_session.reports.set(runtime.keys.tunnels(runtime.name), TunnelsReport(found))

    async def _sessions(self, tunnels: Sequence[Tunnel]) -> dict[str, TunnelTelemetry]:
        """Return the BGP and BFD state by gateway; nothing if BIRD does not answer."""
        try:
            bgp = {row.name: _bgp_state(row) for row in await self._bird.protocols()}
            bfd = {str(each.address): each.state for each in await self._bird.bfd_sessions() if each.state in _BFD}
        except Exception:  # noqa: BLE001 - shown as unknown; no reply of BIRD may end the agent
            return {}
        return {
            tunnel.name: TunnelTelemetry(
                bgp=bgp.get(names.session_protocol(tunnel.name), str(BgpState.DOWN)),
                bfd=bfd.get(tunnel.gateway_ipv4, str(BfdState.DOWN)),
            )
            for tunnel in tunnels
        }

    def _with_path(self, gateway: str, tunnel: TunnelTelemetry) -> TunnelTelemetry:
        if (at_s := self._pools.tunnels.handshakes.get(gateway)) is not None:
            tunnel = replace(tunnel, handshake_age_s=max(0, round(self._wall_ms() / 1000 - at_s)))
        tunnel = _with_probes(tunnel, self._pools.health.probe(gateway))
        return tunnel if tunnel.rtt_ms is None else replace(tunnel, source=self._source_of(gateway))


def _with_probes(tunnel: TunnelTelemetry, probe: ProbeState | None) -> TunnelTelemetry:
    if probe is None or not has_measurements(probe):
        return tunnel
    window = probe.stats
    return replace(
        tunnel,
        rtt_ms=round((window.round_trip_s or 0) * 1000, 2),
        jitter_ms=round(window.jitter_s * 1000, 2),
        loss_percent=round(window.loss * 100, 1),
    )


def _bgp_state(row: ProtocolState) -> str:
    return _BGP.get(row.info.partition(" ")[0], str(BgpState.DOWN))


def _states(tunnels: Mapping[str, TunnelTelemetry]) -> dict[str, object]:
    """Return what must not be outdated in a report: the sessions' states, the source, and which measurements exist."""
    return {n: (t.bgp, t.bfd, t.source, t.rtt_ms is None, t.handshake_age_s is None) for n, t in tunnels.items()}
