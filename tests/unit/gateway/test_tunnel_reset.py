"""When a silent tunnel is reset: soon enough for a rebooted edge, and late enough for a congested path."""

from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from birdctl import names
from dataplane.errors import KernelRefused
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate
from orchestrator.gateway.tunnels import RESET_AFTER_S, SILENT_S, OneWayTunnels, TunnelResetter
from tests.support.cli.fakes import InstantClock

POLL_S = 0.25
PEER_CONFIG = [PeerUpdate("edge", frozenset({"0.0.0.0/0"}), endpoint="203.0.113.1:51820", keepalive_s=25)]


class Tunnel:
    """One device with one peer. `rx_bytes`: bytes received; `resets_s`: when the peer was recreated."""

    def __init__(self, clock: InstantClock) -> None:
        self.clock, self.rx_bytes, self.present = clock, 1000, True
        self.exists = True
        self.resets_s: list[float] = []
        self.done: list[PeerUpdate] = []

    async def read(self, name: str) -> DeviceState:
        if not self.exists:
            raise KernelRefused(19, f"to read {name}")
        peer = PeerState(frozenset(), None, None, self.rx_bytes, 0)
        return DeviceState(51820, {"edge": peer} if self.present else {})

    async def update(self, name: str, updates: Sequence[PeerUpdate]) -> None:
        self.done += updates
        if updates[0].remove:
            assert len(updates) == 1, "in one call with its return it would keep its session"
            self.present = False
        else:
            self.present, self.rx_bytes = True, 0
            self.resets_s.append(self.clock.now())


async def poll_for(reviver: TunnelResetter, clock: InstantClock, seconds: float) -> None:
    end = clock.now() + seconds
    while clock.now() < end:
        await reviver.poll({"bgplb-e0": PEER_CONFIG})
        await clock.sleep(POLL_S)


@pytest.fixture
def clock() -> InstantClock:
    return InstantClock(100.0)


@pytest.fixture
def tunnel(clock: InstantClock) -> Tunnel:
    return Tunnel(clock)


@pytest.fixture
def resetter(clock: InstantClock, tunnel: Tunnel) -> TunnelResetter:
    return TunnelResetter(tunnel, clock, change_port=None)  # type: ignore[arg-type]


async def test_tunnel_with_traffic_is_not_reset(clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter) -> None:
    for _ in range(20):
        await poll_for(resetter, clock, POLL_S)
        tunnel.rx_bytes += 1
    assert tunnel.done == []


async def test_silent_tunnel_has_its_peer_recreated(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter
) -> None:
    await poll_for(resetter, clock, RESET_AFTER_S + POLL_S)
    assert tunnel.done == [PeerUpdate("edge", remove=True), *PEER_CONFIG]


async def test_brief_tunnel_silence_is_reported_without_a_reset(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter
) -> None:
    for _ in range(5):
        await poll_for(resetter, clock, 1.0)
        assert not resetter.silent
        await poll_for(resetter, clock, 0.75)
        assert resetter.silent == {"bgplb-e0"}
        tunnel.rx_bytes += 1
    assert tunnel.done == []


@pytest.mark.parametrize("down_s", [0.5, 2.1, 3.6, 6.6, 30, 31, 300])
@pytest.mark.parametrize(("round_trip_s", "within_s"), [(0.001, 3), (0.33, 3.5), (1.33, 7), (2.33, 9)])
async def test_tunnel_resets_restore_traffic_in_bounded_time_after_an_edge_reboot(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter, down_s: float, round_trip_s: float, within_s: float
) -> None:
    """Only the latest handshake counts. Its response takes one round trip, and the first data another."""
    up_s = clock.now() + down_s
    while True:
        assert clock.now() <= up_s + within_s
        if tunnel.resets_s and tunnel.resets_s[-1] >= up_s:
            round_trips = (clock.now() - tunnel.resets_s[-1]) // round_trip_s
            if round_trips >= 2:
                break
            tunnel.rx_bytes = 92 if round_trips else 0
        await poll_for(resetter, clock, POLL_S)


@pytest.mark.parametrize("down_s", [0.5, 2.1, 3.6, 4.4])
async def test_tunnel_is_reset_within_five_seconds_when_the_edge_reboots_quickly(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter, down_s: float
) -> None:
    up_s = clock.now() + down_s
    await poll_for(resetter, clock, 5 - POLL_S)
    assert tunnel.resets_s[-1] >= up_s


async def test_tunnel_resets_stop_once_traffic_returns(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter
) -> None:
    await poll_for(resetter, clock, RESET_AFTER_S + POLL_S)
    assert resetter.resets == 1
    for _ in range(20):
        tunnel.rx_bytes += 100
        await poll_for(resetter, clock, POLL_S)
    assert resetter.resets == 1


async def test_tunnel_without_a_wireguard_device_is_not_reset(
    clock: InstantClock, tunnel: Tunnel, resetter: TunnelResetter
) -> None:
    tunnel.exists = False
    await poll_for(resetter, clock, 3 * SILENT_S)
    assert tunnel.done == []
    tunnel.exists = True
    await poll_for(resetter, clock, RESET_AFTER_S - POLL_S)
    assert tunnel.done == [], "made anew, it has just begun to listen"


async def test_tunnel_without_a_peer_or_device_counts_as_silent(tunnel: Tunnel, resetter: TunnelResetter) -> None:
    async def silent() -> frozenset[str]:
        await resetter.poll({"bgplb-e0": PEER_CONFIG})
        return resetter.silent

    assert await silent() == frozenset()
    tunnel.present = False
    assert await silent() == {"bgplb-e0"}
    tunnel.present = True
    assert await silent() == frozenset()
    tunnel.exists = False
    assert await silent() == {"bgplb-e0"}
    assert tunnel.done == []


class DeadFlow(Tunnel):
    """A tunnel whose packets get through only from a new source port. `inbound`: the edge's packets still arrive."""

    def __init__(self, clock: InstantClock, inbound: bool) -> None:
        super().__init__(clock)
        self.inbound, self.port_changes = inbound, 0
        self.handshake_s: float | None = clock.now()
        self.attempt_s = clock.now()

    async def change_port(self, device: str) -> None:
        self.port_changes += 1

    async def read(self, name: str) -> DeviceState:
        if self.port_changes:
            self.rx_bytes, self.handshake_s = self.rx_bytes + 100, self.clock.now() // 120
        elif self.resets_s:
            self.handshake_s = None
        if self.inbound and (self.handshake_s is not None or self.clock.now() - self.attempt_s >= 5):
            self.rx_bytes, self.attempt_s = self.rx_bytes + 148, self.clock.now()
        return DeviceState(51820, {"edge": PeerState(frozenset(), None, self.handshake_s, self.rx_bytes, 0)})


@pytest.mark.parametrize(("inbound", "session", "within_s"), [(False, True, 5), (True, False, 10)])
async def test_tunnel_with_a_dead_udp_flow_changes_its_source_port_once(clock, inbound, session, within_s) -> None:
    tunnel = DeadFlow(clock, inbound)
    tunnel.handshake_s = tunnel.handshake_s if session else None
    reviver = TunnelResetter(tunnel, clock, tunnel.change_port)
    await poll_for(reviver, clock, 4)
    assert tunnel.port_changes == 0, "a short outage keeps the port"
    await poll_for(reviver, clock, within_s - 4)
    assert tunnel.port_changes == 1
    await poll_for(reviver, clock, 600)
    assert tunnel.port_changes == 1, "a working tunnel keeps the port"


@pytest.mark.parametrize(
    ("session_up", "silent", "edge_answers", "changes"),
    [(False, False, False, [3, 15]), (False, False, True, []), (True, False, False, []), (False, True, False, [])],
    ids=["one way", "BIRD is down on the edge", "healthy", "silent"],
)
async def test_gateway_changes_a_tunnels_udp_port_only_if_traffic_passes_in_just_one_direction(
    session_up, silent, edge_answers, changes
) -> None:
    changed = []

    async def protocols():
        return [SimpleNamespace(name=names.session_protocol("edge-1"), up=session_up)]

    async def change_port(device):
        changed.append(number)

    async def times_out(tunnel):
        return not edge_answers

    tunnels = SimpleNamespace(
        by_device=lambda: {"bgplb-e0": SimpleNamespace(name="edge-1")},
        silent={"edge-1"} if silent else set(),
        change_port=change_port,
    )
    shell = SimpleNamespace(log=lambda *_, **__: None)
    controller = OneWayTunnels(shell, tunnels, SimpleNamespace(protocols=protocols), times_out)
    for number in range(1, 21):  # noqa: B007 - read by change_port
        await controller.test()
    assert changed == changes
