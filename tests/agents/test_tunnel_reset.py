"""When a silent tunnel is reset: soon enough for a rebooted edge, and late enough for a congested path."""

from collections.abc import Sequence
from types import SimpleNamespace

import pytest

from birdctl import names
from dataplane.errors import KernelRefused
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate
from orchestrator.agents.node.one_way import OneWayTunnels
from orchestrator.agents.node.tunnel_reset import RESET_S, SILENT_S, Reviver

LOOK_S = 0.25
WHOLE = [PeerUpdate("edge", frozenset({"0.0.0.0/0"}), endpoint="203.0.113.1:51820", keepalive_s=25)]


class Clock:
    def __init__(self) -> None:
        self.s = 100.0

    def now(self) -> float:
        return self.s

    async def sleep(self, seconds: float) -> None:
        self.s += seconds


class Tunnel:
    """One device with one peer. `heard`: bytes it has received; `begun`: when its peer was made anew."""

    def __init__(self, clock: Clock) -> None:
        self.clock, self.heard, self.present = clock, 1000, True
        self.there = True
        self.begun: list[float] = []
        self.done: list[PeerUpdate] = []

    async def read(self, name: str) -> DeviceState:
        if not self.there:
            raise KernelRefused(19, f"to read {name}")
        peer = PeerState(frozenset(), None, None, self.heard, 0)
        return DeviceState(51820, {"edge": peer} if self.present else {})

    async def update(self, name: str, updates: Sequence[PeerUpdate]) -> None:
        self.done += updates
        if updates[0].remove:
            assert len(updates) == 1, "in one call with its return it would keep its session"
            self.present = False
        else:
            self.present, self.heard = True, 0
            self.begun.append(self.clock.now())


async def looks(reviver: Reviver, clock: Clock, seconds: float) -> None:
    end = clock.now() + seconds
    while clock.now() < end:
        await reviver.look({"bgplb-e0": WHOLE})
        await clock.sleep(LOOK_S)


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def tunnel(clock: Clock) -> Tunnel:
    return Tunnel(clock)


@pytest.fixture
def reviver(clock: Clock, tunnel: Tunnel) -> Reviver:
    return Reviver(tunnel, clock)  # type: ignore[arg-type]


async def test_a_tunnel_that_is_heard_is_left_alone(clock: Clock, tunnel: Tunnel, reviver: Reviver) -> None:
    for _ in range(20):
        await looks(reviver, clock, LOOK_S)
        tunnel.heard += 1
    assert tunnel.done == []


async def test_a_silent_tunnel_gets_its_whole_peer_again(clock: Clock, tunnel: Tunnel, reviver: Reviver) -> None:
    await looks(reviver, clock, RESET_S + LOOK_S)
    assert tunnel.done == [PeerUpdate("edge", remove=True), *WHOLE]


async def test_a_blip_is_reported_but_keeps_the_session(clock: Clock, tunnel: Tunnel, reviver: Reviver) -> None:
    for _ in range(5):
        await looks(reviver, clock, 1.0)
        assert not reviver.silent
        await looks(reviver, clock, 0.75)
        assert reviver.silent == {"bgplb-e0"}
        tunnel.heard += 1
    assert tunnel.done == []


@pytest.mark.parametrize("down_s", [0.5, 2.1, 3.6, 6.6, 30, 31, 300])
@pytest.mark.parametrize(("round_trip_s", "within_s"), [(0.001, 3), (0.33, 3.5), (1.33, 7), (2.33, 9)])
async def test_data_flows_again_after_the_edge_reboots(
    clock: Clock, tunnel: Tunnel, reviver: Reviver, down_s: float, round_trip_s: float, within_s: float
) -> None:
    """Only the latest handshake counts. Its response takes one round trip, and the first data another."""
    up_s = clock.now() + down_s
    while True:
        assert clock.now() <= up_s + within_s
        if tunnel.begun and tunnel.begun[-1] >= up_s:
            round_trips = (clock.now() - tunnel.begun[-1]) // round_trip_s
            if round_trips >= 2:
                break
            tunnel.heard = 92 if round_trips else 0
        await looks(reviver, clock, LOOK_S)


@pytest.mark.parametrize("down_s", [0.5, 2.1, 3.6, 4.4])
async def test_a_quick_reboot_costs_less_than_five_seconds(
    clock: Clock, tunnel: Tunnel, reviver: Reviver, down_s: float
) -> None:
    up_s = clock.now() + down_s
    await looks(reviver, clock, 5 - LOOK_S)
    assert tunnel.begun[-1] >= up_s


async def test_once_it_is_heard_again_it_is_over(clock: Clock, tunnel: Tunnel, reviver: Reviver) -> None:
    await looks(reviver, clock, RESET_S + LOOK_S)
    assert reviver.revived == 1
    for _ in range(20):
        tunnel.heard += 100
        await looks(reviver, clock, LOOK_S)
    assert reviver.revived == 1


async def test_a_device_that_is_gone_is_somebody_elses_trouble(clock: Clock, tunnel: Tunnel, reviver: Reviver) -> None:
    tunnel.there = False
    await looks(reviver, clock, 3 * SILENT_S)
    assert tunnel.done == []
    tunnel.there = True
    await looks(reviver, clock, RESET_S - LOOK_S)
    assert tunnel.done == [], "made anew, it has just begun to listen"


async def test_silent_are_also_those_without_a_peer_and_those_that_can_not_be_read(
    tunnel: Tunnel, reviver: Reviver
) -> None:
    async def silent() -> frozenset[str]:
        await reviver.look({"bgplb-e0": WHOLE})
        return reviver.silent

    assert await silent() == frozenset()
    tunnel.present = False
    assert await silent() == {"bgplb-e0"}
    tunnel.present = True
    assert await silent() == frozenset()
    tunnel.there = False
    assert await silent() == {"bgplb-e0"}
    assert tunnel.done == []


class DeadFlow(Tunnel):
    """A tunnel whose packets get through only from a new source port. `inbound`: the edge's packets still arrive."""

    def __init__(self, clock: Clock, inbound: bool) -> None:
        super().__init__(clock)
        self.inbound, self.port_changes = inbound, 0
        self.handshake_s: float | None = clock.now()
        self.attempt_s = clock.now()

    async def change_port(self, device: str) -> None:
        self.port_changes += 1

    async def read(self, name: str) -> DeviceState:
        if self.port_changes:
            self.heard, self.handshake_s = self.heard + 100, self.clock.now() // 120
        elif self.begun:
            self.handshake_s = None
        if self.inbound and (self.handshake_s is not None or self.clock.now() - self.attempt_s >= 5):
            self.heard, self.attempt_s = self.heard + 148, self.clock.now()
        return DeviceState(51820, {"edge": PeerState(frozenset(), None, self.handshake_s, self.heard, 0)})


@pytest.mark.parametrize(("inbound", "session", "within_s"), [(False, True, 5), (True, False, 10)])
async def test_a_dead_flow_is_replaced_by_one_from_a_new_port(clock, inbound, session, within_s) -> None:
    tunnel = DeadFlow(clock, inbound)
    tunnel.handshake_s = tunnel.handshake_s if session else None
    reviver = Reviver(tunnel, clock, tunnel.change_port)
    await looks(reviver, clock, 4)
    assert tunnel.port_changes == 0, "a short outage keeps the port"
    await looks(reviver, clock, within_s - 4)
    assert tunnel.port_changes == 1
    await looks(reviver, clock, 600)
    assert tunnel.port_changes == 1, "a working tunnel keeps the port"


@pytest.mark.parametrize(
    ("session_up", "silent", "edge_answers", "changes"),
    [(False, False, False, [3, 15]), (False, False, True, []), (True, False, False, []), (False, True, False, [])],
    ids=["one way", "BIRD is down on the edge", "healthy", "silent"],
)
async def test_only_a_tunnel_that_works_one_way_gets_a_new_port(session_up, silent, edge_answers, changes) -> None:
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
