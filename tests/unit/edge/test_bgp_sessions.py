"""The edge's word on each session: up only with BGP and BFD, down if it fell or is overdue, else unknown."""

from collections.abc import Callable
from pathlib import Path

import pytest

from birdctl.errors import BirdUnreachable
from dataplane.netlink.events import RouteChange
from fsm.types import Session
from orchestrator.edge.bgp import FIRST_SESSION_S, SIMULTANEOUS_S, BgpSessions
from tests.support.agents.fakes import FakeMonitor, make_tunnel_config
from tests.support.leader.model import ManualClock

SILENT = BirdUnreachable(Path("/run/bgplb/bird.ctl"), "no such file")
TUNNELS = make_tunnel_config("edge", "edge-1").tunnels
PROBES = {tunnel.name: f"{tunnel.probe_ipv4}/32" for tunnel in TUNNELS}


class Wire:
    """Two gateways and the edge's BIRD."""

    def __init__(self) -> None:
        self.clock, self.monitor = ManualClock(), FakeMonitor(up={t.gateway_ipv4 for t in TUNNELS})
        self.changed: list[str] = []
        self.sessions = BgpSessions(self.monitor, self.clock, self.changed.append)  # type: ignore[arg-type]
        self.sessions.set_tunnels(TUNNELS, PROBES.values())
        self.passing = {"gw-a", "gw-b"}

    def route(self, gateway: str, added: bool) -> None:
        self.sessions.on_route(RouteChange(PROBES[gateway], 10177, added, "bgplb-g0", None))

    def state(self, gateway: str = "gw-a") -> Session:
        return self.sessions.status(gateway, self.passing.__contains__)[0]

    def reason(self, gateway: str = "gw-a") -> str:
        return self.sessions.status(gateway, self.passing.__contains__)[1]


@pytest.fixture
async def wire() -> Wire:
    made = Wire()
    await made.sessions.poll()
    assert made.state("gw-a") == made.state("gw-b") == Session.UP
    return made


async def test_dropped_bgp_session_is_down_immediately(wire: Wire) -> None:
    wire.changed.clear()
    wire.route("gw-a", added=False)
    assert (wire.state(), wire.changed) == (Session.DOWN, ["gw-a"])
    assert wire.sessions.down_at_s("gw-a") == wire.clock.now()
    assert wire.state("gw-b") == Session.UP
    wire.route("gw-a", added=True)
    assert wire.state() == Session.UP
    assert wire.sessions.down_at_s("gw-a") is None


async def test_bgp_session_that_flaps_between_polls_is_down(wire: Wire) -> None:
    never_up(wire)
    await wire.sessions.poll()
    wire.route("gw-a", added=True)
    assert wire.state() == Session.UP
    wire.route("gw-a", added=False)
    assert wire.state() == Session.DOWN


def never_up(wire: Wire) -> None:
    wire.sessions = BgpSessions(wire.monitor, wire.clock, wire.changed.append)  # type: ignore[arg-type]
    wire.sessions.set_tunnels(TUNNELS, [])


def new_process(wire: Wire) -> None:
    wire.route("gw-a", added=False)
    wire.monitor.process = "second"


def silent(wire: Wire) -> None:
    wire.monitor.silent = SILENT
    wire.route("gw-a", added=False)


def no_bfd(wire: Wire) -> None:
    wire.monitor.up.discard(TUNNELS[0].gateway_ipv4)


@pytest.mark.parametrize(
    ("happens", "reason"),
    [
        (never_up, "not seen since the agent connected to BIRD"),
        (new_process, "not seen since the agent connected to BIRD"),
        (silent, "BIRD is not responding"),
        (no_bfd, "BFD is not up"),
    ],
)
async def test_inconclusive_bgp_session_state_is_unknown_not_down(
    wire: Wire, happens: Callable[[Wire], None], reason: str
) -> None:
    happens(wire)
    await wire.sessions.poll()
    assert (wire.state(), wire.reason()) == (Session.UNKNOWN, reason)


async def test_simultaneous_session_drops_are_unknown_while_probes_pass(wire: Wire) -> None:
    for gateway in PROBES:
        wire.route(gateway, added=False)
    assert {wire.state(gateway) for gateway in PROBES} == {Session.UNKNOWN}
    wire.passing.clear()
    assert {wire.state(gateway) for gateway in PROBES} == {Session.DOWN}, "nothing passes: then it is so"


async def test_staggered_session_drops_are_down(wire: Wire) -> None:
    wire.route("gw-a", added=False)
    wire.clock.seconds += SIMULTANEOUS_S * 2
    wire.route("gw-b", added=False)
    assert {wire.state(gateway) for gateway in PROBES} == {Session.DOWN}


async def test_session_is_unknown_after_a_bird_outage_until_it_comes_up(wire: Wire) -> None:
    wire.monitor.silent = SILENT
    await wire.sessions.poll()
    assert wire.state() == Session.UNKNOWN
    wire.monitor.silent = None
    wire.route("gw-a", added=False)
    await wire.sessions.poll()
    assert wire.state() == Session.UNKNOWN, "that it went while nobody could ask says nothing"
    wire.route("gw-a", added=True)
    await wire.sessions.poll()
    assert wire.state() == Session.UP
    wire.route("gw-a", added=False)
    assert wire.state() == Session.DOWN


async def test_session_of_a_recreated_tunnel_starts_unknown(wire: Wire) -> None:
    wire.sessions.set_tunnels(TUNNELS[1:], PROBES.values())
    assert (wire.state("gw-a"), wire.reason("gw-a")) == (Session.UNKNOWN, "no tunnel")
    wire.sessions.set_tunnels(TUNNELS, [PROBES["gw-b"]])
    assert wire.state("gw-a") == Session.UNKNOWN
    assert wire.state("gw-b") == Session.UP, "the other is not disturbed"


async def test_unrelated_route_changes_do_not_affect_session_state(wire: Wire) -> None:
    wire.changed.clear()
    wire.sessions.on_route(RouteChange("192.0.2.0/26", 10177, False, "bgplb-g0", None))
    assert (wire.changed, wire.state()) == ([], Session.UP)


async def wait(wire, seconds):
    await wire.sessions.poll()
    wire.clock.seconds += seconds
    wire.changed.clear()
    await wire.sessions.poll()


@pytest.mark.parametrize("restart", [never_up, new_process], ids=["agent", "BIRD"])
async def test_session_of_a_gateway_that_died_before_a_restart_is_down_once_it_is_overdue(wire, restart):
    wire.clock.seconds += 10 * FIRST_SESSION_S
    restart(wire)
    wire.route("gw-b", added=True)
    wire.passing.remove("gw-a")
    await wait(wire, FIRST_SESSION_S - 0.5)
    assert wire.state() == Session.UNKNOWN
    await wait(wire, 0.5)
    assert (wire.state(), wire.changed) == (Session.DOWN, ["gw-a"])


async def test_late_session_of_a_gateway_that_answers_stays_unknown(wire):
    new_process(wire)
    await wait(wire, 10 * FIRST_SESSION_S)
    assert wire.state() == Session.UNKNOWN


async def test_after_a_reboot_no_session_is_overdue_until_another_has_been_up_for_a_while(wire):
    never_up(wire)
    wire.passing.clear()
    await wait(wire, 10 * FIRST_SESSION_S)
    wire.route("gw-b", added=True)
    await wait(wire, FIRST_SESSION_S - 0.5)
    assert wire.state() == Session.UNKNOWN


async def test_session_that_was_down_stays_down_when_bird_misses_a_poll(wire):
    wire.route("gw-a", added=False)
    for wire.monitor.silent in (SILENT, None):
        await wire.sessions.poll()
    assert wire.state() == Session.DOWN
