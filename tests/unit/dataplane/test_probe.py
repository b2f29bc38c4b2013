"""What the prober reports and when, with a fake socket and a virtual clock."""

from collections import deque
from collections.abc import Callable, Iterator
from random import Random
from sched import scheduler
from unittest.mock import Mock

import pytest

import dataplane.probe.prober as probe_module
from dataplane.host.traffic import Traffic
from dataplane.probe import path_mtu
from dataplane.probe.prober import Prober, ProbeState
from dataplane.probe.window import MIN_TOLERANCE_S
from fsm.ports import Clock
from fsm.types import PROBE_SETTLED_AFTER
from tests.support.etcd.clocks import VirtualClock

INTERVAL_MS = 20


class FakeEchoSocket:
    """A probe socket that records requests and returns the replies that the test has queued."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.small = 0
        """The number of small probes sent."""
        self.answers: deque[int] = deque()
        self.readable: Callable[[], None] = lambda: None

    def listen(self, on_readable: Callable[[], None]) -> None:
        self.readable = on_readable

    def send(self, _destination: str, number: int, packet_bytes: int | None) -> int:
        self.asked.append(number)
        self.small += packet_bytes is None
        return 0

    def receive(self, on_answer: Callable[[int, str], bool | None]) -> None:
        while self.answers:
            if on_answer(self.answers.popleft(), ""):
                return

    def renew_identifier(self) -> None:
        pass

    def close(self) -> None:
        pass


@pytest.fixture
def wire(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeEchoSocket]:
    made = FakeEchoSocket()
    monkeypatch.setattr(probe_module, "EchoSocket", lambda *_: made)
    yield made


def make_prober(clock: Clock, hear: Callable[[ProbeState], None]) -> Prober:
    return Prober("wg0", "10.0.0.1", "10.0.0.2", INTERVAL_MS, clock, hear)


async def run_until_settled(
    prober: Prober, wire: FakeEchoSocket, clock: VirtualClock, received: list[ProbeState]
) -> None:
    """Answer every probe until the result is stable."""
    prober.start()
    for _ in range(2 * PROBE_SETTLED_AFTER):
        wire.answers.extend(wire.asked)
        wire.asked.clear()
        wire.readable()
        clock._now += INTERVAL_MS / 1000
        prober._tick()
    assert received[-1].stats.settled and received[-1].full_size == "passing"
    wire.answers.extend(wire.asked)
    wire.readable()
    wire.asked.clear()


async def test_prober_reads_pending_replies_before_evaluating_after_a_stall(wire: FakeEchoSocket) -> None:
    """Replies that wait in the socket buffer must not count as lost."""
    clock, received = VirtualClock(), list[ProbeState]()
    prober = make_prober(clock, received.append)
    await run_until_settled(prober, wire, clock, received)
    for _ in range(3):
        clock._now += INTERVAL_MS / 1000
        prober._tick()
    wire.answers.extend(wire.asked)
    clock._now += 5 * INTERVAL_MS / 1000
    state = prober.evaluate()
    prober.close()
    assert (state.status, state.stats.missed, list(wire.answers)) == ("passing", 0, [])


async def test_prober_notifies_when_an_overdue_reply_restores_the_passing_status(wire: FakeEchoSocket) -> None:
    clock, received = VirtualClock(), list[ProbeState]()
    prober = make_prober(clock, received.append)
    await run_until_settled(prober, wire, clock, received)
    clock._now += INTERVAL_MS / 1000
    prober._tick()
    clock._now += INTERVAL_MS / 2000
    assert prober.evaluate().status == "doubtful", "its answer is due, and somebody asked just then"
    before = len(received)
    wire.answers.extend(wire.asked)
    wire.readable()
    prober.close()
    assert [state.status for state in received[before:]] == ["passing"]


@pytest.mark.parametrize("rtt_ms", [1, 10, 15, 20, 35, 100])
@pytest.mark.parametrize("seed", range(3))
def test_dead_path_is_reported_after_two_missed_probes_at_any_rtt(wire, monkeypatch, rtt_ms, seed):
    """At 15 and 35 ms, a reply is due just as another probe is sent, so timer jitter decides which comes first."""
    clock, jitter, timer_slack_s = VirtualClock(), Random(seed), 0.002
    events = scheduler(clock.now, lambda seconds: setattr(clock, "_now", clock.now() + seconds))
    cut_s, lost, reports = clock.now() + 1, [], []

    def timer(_clock, on_due):
        return Mock(schedule=lambda at_s: events.enterabs(at_s + jitter.uniform(0, timer_slack_s), 0, on_due))

    def reply(number):
        wire.answers.append(number)
        wire.readable()

    def send(_destination, number, packet_bytes):
        if clock.now() < cut_s:
            events.enter(rtt_ms / 1000, 0, reply, (number,))
        elif packet_bytes is None:
            lost.append(clock.now())
        return 0

    monkeypatch.setattr(probe_module, "Timer", timer)
    wire.send = send
    prober = make_prober(clock, lambda state: reports.append((clock.now(), state.status)))
    prober.start()
    events.enterabs(cut_s + 1, 0, lambda: [events.cancel(event) for event in events.queue])
    events.run()
    prober.close()
    reported_s = next(at_s for at_s, status in reports if status == "failing")
    due_s = lost[1] + rtt_ms / 1000 + MIN_TOLERANCE_S
    assert due_s <= reported_s <= due_s + 2 * timer_slack_s


async def test_probe_of_one_ip_version_on_a_loaded_dual_stack_tunnel_fails_after_five_misses(
    wire: FakeEchoSocket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two probes lost in a full queue, with the session down, would move the pools of a busy gateway."""
    clock, received = VirtualClock(), list[ProbeState]()

    def bulk(_self: object) -> Traffic:
        return Traffic(int(clock.now() * 1e6), int(clock.now() * 1e3), 0, 0)

    monkeypatch.setattr(probe_module.Counters, "read", bulk)
    prober = make_prober(clock, received.append)
    await run_until_settled(prober, wire, clock, received)
    prober.sibling = make_prober(clock, lambda _: None)  # misses nothing
    words = []
    for _ in range(6):
        clock._now += INTERVAL_MS / 1000
        prober._tick()
        words.append(prober.evaluate().status)
    prober.close()
    assert words == ["passing", *["doubtful"] * 4, "failing"]


async def test_idle_prober_sends_few_full_size_probes_without_clients_or_loss_elsewhere(wire: FakeEchoSocket) -> None:
    clock, received = VirtualClock(), list[ProbeState]()
    prober, peer = make_prober(clock, received.append), make_prober(clock, received.append)
    prober.is_idle, prober.peers = lambda: True, [peer]
    await run_until_settled(prober, wire, clock, received)

    carried = 0
    prober._counters.read = lambda: Traffic(carried, 0, 0, 0)

    def full_size_probes_in(seconds: int, bytes_per_s: int = 2000) -> int:
        nonlocal carried
        sent, wire.small = 0, 0
        for _ in range(seconds * 1000 // INTERVAL_MS):
            carried += bytes_per_s * INTERVAL_MS // 1000
            clock._now += INTERVAL_MS / 1000
            prober._tick()
            sent += len(wire.asked)
            wire.answers.extend(wire.asked)
            wire.asked.clear()
            wire.readable()
        return sent - wire.small

    assert full_size_probes_in(40) == 1
    assert full_size_probes_in(3, bytes_per_s=50_000) == 3
    assert full_size_probes_in(30) == 10, "the fault itself may be what has stopped the clients"
    peer._large_lost = 1
    assert full_size_probes_in(3) == 3
    prober.close()


@pytest.mark.parametrize(("idle", "rounds"), [(False, 6), (True, 3)])
def test_proven_mtu_is_confirmed_less_often_on_an_idle_site(monkeypatch, idle, rounds):
    clock, timer = VirtualClock(), Mock()
    sockets = Mock(return_value=Mock(receive=lambda on_reply: on_reply(1380, "")))
    monkeypatch.setattr(path_mtu, "EchoSocket", sockets)
    monkeypatch.setattr(path_mtu, "Timer", lambda *_: timer)
    prober = path_mtu.MtuProber(path_mtu.MtuTarget("wg0", "", "", 1280, (1380,)), clock, lambda: True, Mock())
    prober.is_idle, end_s = lambda: idle, clock.now() + 140
    while clock.now() < end_s:
        prober._tick()
        (clock._now,) = timer.schedule.call_args.args
    assert sockets.call_count == rounds
