"""What an edge publishes and exports about its tunnels, and how often."""

from dataclasses import replace
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

from prometheus_client.exposition import generate_latest

from birdctl.commands import BfdSession, ProtocolState
from birdctl.errors import BirdError
from birdctl.names import session_protocol
from dataplane.probe.prober import ProbeState
from dataplane.probe.window import ProbeStats
from fsm.fence import FenceState
from fsm.records.telemetry import TunnelsReport, TunnelTelemetry
from orchestrator.agent.meter import EdgeReadings
from orchestrator.monitor.metrics import EdgeSnapshot, edge_metrics
from orchestrator.monitor.telemetry.tunnels import REPORT_INTERVAL_S, TunnelMonitor
from orchestrator.process.registry import registry_of
from tests.support.agents.fakes import KEYS, make_tunnel_config

BASE = make_tunnel_config("edge", "edge-1")
PASSING = ProbeStats("passing", 0, 60, True, 0.0, 0.0123, jitter_s=0.002, loss=0.03125)


class Edge:
    """gw-a's tunnel works. BIRD waits for gw-b, which has never answered."""

    def __init__(self) -> None:
        self.now_s, self.bird_answers = 0.0, True
        self.windows = {"gw-a": PASSING, "gw-b": ProbeStats("failing", 9, 0, False, None, None)}
        self.published: list[TunnelsReport] = []
        link = SimpleNamespace(reports=SimpleNamespace(set=lambda _key, report: self.published.append(report)))
        steering: Any = SimpleNamespace(
            runtime=SimpleNamespace(
                name="edge-1", keys=KEYS, store_session=link, clock=SimpleNamespace(now=lambda: self.now_s)
            ),
            state=SimpleNamespace(base=BASE),
            tunnels=SimpleNamespace(handshakes={"gw-a": 960.0, "gw-b": None}),
            health=self,
        )
        self.monitor = TunnelMonitor(steering, self, lambda: round(1000 * (1000 + self.now_s)))  # type: ignore[arg-type]

    def probe(self, gateway: str) -> ProbeState:
        return ProbeState(self.windows[gateway], "passing", 0)

    async def protocols(self) -> list[ProtocolState]:
        if not self.bird_answers:
            raise BirdError("silent")
        infos = {"gw-a": "Established", "gw-b": "Passive       Received: Hold timer expired"}
        return [
            ProtocolState(session_protocol(name), "BGP", "---", False, "", "", info) for name, info in infos.items()
        ]

    async def bfd_sessions(self) -> list[BfdSession]:
        return [BfdSession(ip_address(BASE.tunnels[0].gateway_ipv4), None, "Up", "", 50, 150)]

    def scraped(self) -> str:
        readings = EdgeReadings(FenceState(), {name: self.probe(name) for name in self.windows}, 0)
        source = EdgeSnapshot(readings=readings, tunnels=self.monitor.latest)
        return generate_latest(registry_of(lambda: edge_metrics(source))).decode()


async def test_tunnel_telemetry_is_rate_limited_but_state_changes_publish_at_once() -> None:
    edge = Edge()
    await edge.monitor.poll()
    working = TunnelTelemetry(12.3, 2.0, 3.1, 40, "Established", "Up")
    assert edge.published == [TunnelsReport({"gw-a": working, "gw-b": TunnelTelemetry(bgp="Active", bfd="Down")})]
    for second in range(1, 31):
        edge.now_s, edge.windows["gw-a"] = second, replace(PASSING, round_trip_s=second / 100)
        await edge.monitor.poll()
    assert len(edge.published) == 1 + 30 / REPORT_INTERVAL_S
    edge.bird_answers = False
    await edge.monitor.poll()
    assert edge.published[-1].tunnels["gw-a"] == TunnelTelemetry(300.0, 2.0, 3.1, 70, None, None)


async def test_a_silent_tunnel_has_no_rtt_jitter_or_loss() -> None:
    edge = Edge()
    await edge.monitor.poll()
    assert {
        'bgplb_probe_loss_ratio{gateway="gw-a"} 0.03125',
        'bgplb_tunnel_handshake_age_seconds{gateway="gw-a"} 40.0',
        'bgplb_tunnel_bgp_state{gateway="gw-b",state="Established"} 0.0',
        'bgplb_tunnel_bfd_state{gateway="gw-a",state="Up"} 1.0',
    } <= set(edge.scraped().splitlines())
    edge.windows["gw-a"] = replace(PASSING, status="failing", missed=30, loss=0.0)
    await edge.monitor.poll()
    assert edge.published[-1].tunnels["gw-a"] == TunnelTelemetry(None, None, None, 40, "Established", "Up")
    for name in ("round_trip_seconds", "jitter_seconds", "loss_ratio"):
        assert f"bgplb_probe_{name}{{" not in edge.scraped()
