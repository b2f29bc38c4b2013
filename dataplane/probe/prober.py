"""The data path probe of one gateway: numbered echo requests through its tunnel to a responder behind it.

To test the clients' return path, `source` must be an address that the gateway's *main* table does not route into the
tunnel. Replies to the tunnel's own address would return even if the gateway's marks were broken.
"""

import errno
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal
from zlib import crc32

from dataplane.errors import KernelRefused
from dataplane.host.traffic import Counters, Traffic
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.timer import Timer
from dataplane.probe.window import WINDOW, ProbeStats, ProbeStatus, ProbeWindow, next_probe_time
from fsm.health.rest import RestingProbes
from fsm.health.silence import Hearing
from fsm.ports import Clock

BULK_PACKETS, BULK_BYTES = 10, 3000
"""Thresholds for client traffic: more than BFD, BGP and probes send through a tunnel in two intervals."""
IN_USE_BYTES_PER_S, IN_USE_HOLD_S = 20_000, 10.0
"""The rate is above that of all probes at once. The hold covers a fault that stops the traffic."""
LOADED_BYTES_PER_S = 250_000
PEAK_HALF_LIFE_S = 600.0
LOSSES_UNDER_LOAD = 3
QUIET_S = 0.3
"""A live gateway sends a packet at least this often: the interval of a BFD session that is down."""
STREAM_PACKETS_PER_S, STREAM_ENDED_AFTER = 1000, 2.9
"""If packets arrived at this rate and then none for three probe intervals, BFD would have timed out had it been up."""
MAX_SILENCE_S = 3.0
"""The longest that other traffic can stand in for replies. After a one-way failure it may keep arriving forever."""
CONGESTED_HOLD_S = 10.0
"""A path counts as congested for this long after the last sign, so that BGP and the loss rate can recover."""


class Congestion:
    """Tells a congested tunnel from a dead one, by its interface counters and the probes' delay. Pure.

    It watches one tunnel. Call `sample` once per probe interval.
    """

    def __init__(self, interval_s: float, window: ProbeWindow) -> None:
        self._interval_s, self._window = interval_s, window
        self._hold_s = max(CONGESTED_HOLD_S, 1.5 * WINDOW * interval_s)
        self._samples: deque[tuple[float, Traffic]] = deque(maxlen=4)
        self._arrival_s = (-inf, -inf)
        """The last packet arrived between these two instants."""
        self._rate_from: tuple[float, Traffic] | None = None
        self._peaks = [0.0, 0.0]
        """The highest recent rates, received and sent, in bytes per second."""
        self._saturated_at_s = self._streamed_at_s = self._used_at_s = -inf

    def sample(self, counters: Traffic, now: float) -> None:
        """Record the tunnel's interface counters, and detect probe loss at a traffic rate near the recent peak."""
        self._arrival_s = self._last_arrival(counters, now)
        if self._samples:
            sampled_s, before = self._samples[-1]
            if counters.received_packets - before.received_packets > STREAM_PACKETS_PER_S * (now - sampled_s):
                self._streamed_at_s = now
        self._samples.append((now, counters))
        sampled_s, before = self._rate_from = self._rate_from or (now, counters)
        if (span_s := now - sampled_s) < QUIET_S:
            return
        self._rate_from = now, counters
        moved = counters.received_bytes - before.received_bytes, counters.sent_bytes - before.sent_bytes
        if max(moved) >= IN_USE_BYTES_PER_S * span_s:
            self._used_at_s = now
        for direction, rate in enumerate(size / span_s for size in moved):
            peak = self._peaks[direction] = max(rate, self._peaks[direction] * 0.5 ** (span_s / PEAK_HALF_LIFE_S))
            # A policer drops without queueing. Loss near the peak rate is congestion; on a bad line the rate collapses.
            if rate >= max(LOADED_BYTES_PER_S, peak / 2) and self._window.losses >= LOSSES_UNDER_LOAD:
                self._saturated_at_s = now

    def is_in_use(self, now: float) -> bool:
        """Whether clients have recently moved data through the tunnel."""
        return now - self._used_at_s < IN_USE_HOLD_S

    def is_congested(self, now: float) -> bool:
        """Whether the path recently had a standing queue, or lost probes under full load."""
        return now - max(self._window.delay.queued_at_s, self._saturated_at_s) < self._hold_s

    def shows_liveness(
        self, counters: Traffic, last_reply_s: float, now: float, session_down_at_s: float | None
    ) -> bool:
        """Return whether the tunnel's counters show that the gateway is alive although probe replies are overdue.

        Without congestion, only traffic received in the last two probe intervals counts. BFD takes as long to time out,
        so this does not delay the detection of a power cut. Nor does congestion, if the tunnel's session was still up
        when the silence began, or the silence ended a dense stream. `session_down_at_s` is when it went down, or None.
        """
        older = [sample for sample in self._samples if now - sample[0] >= self._interval_s]
        if not older or now - last_reply_s >= MAX_SILENCE_S:
            return False
        sampled_s, before = older[-1]
        packets = counters.received_packets - before.received_packets
        if packets >= BULK_PACKETS or counters.received_bytes - before.received_bytes >= BULK_BYTES:
            return True
        earliest_s, latest_s = self._last_arrival(counters, now)
        if session_down_at_s is not None and (
            session_down_at_s - latest_s >= self._interval_s or self._stream_ended(latest_s, now)
        ):
            return False  # complete silence for BFD's detection time, whereas a congested path keeps delivering
        # A flood towards the gateway drops probes before any reply could show the queue.
        flooded = counters.sent_bytes - before.sent_bytes >= LOADED_BYTES_PER_S * (now - sampled_s)
        outlived_replies = earliest_s > last_reply_s + self._interval_s
        return now - latest_s < QUIET_S and (self.is_congested(now) or (flooded and outlived_replies))

    def _stream_ended(self, latest_s: float, now: float) -> bool:
        streamed = latest_s - self._streamed_at_s < 1.5 * self._interval_s  # its last interval may be almost empty
        return streamed and now - latest_s >= STREAM_ENDED_AFTER * self._interval_s

    def _last_arrival(self, counters: Traffic, now: float) -> tuple[float, float]:
        if self._samples and counters.received_packets > self._samples[-1][1].received_packets:
            return self._samples[-1][0], now
        return self._arrival_s


FIRST_REPLY_S = 1.0
"""Timeout while the round-trip time is unknown, as in RFC 6298."""
FULL_SIZE_INTERVAL_S, FULL_SIZE_IDLE_INTERVAL_S = 1.0, 30.0
FULL_SIZE_RETRY_S = 0.2
"""The interval of full-size probes after one was lost."""
FULL_SIZE_MISSES = 3
"""Full-size losses in a row that mean failing. A steady 2 % loss must not move a pool."""
FULL_SIZE_MISSES_CONGESTED = 25
"""The limit on a congested path, where a full queue may have room for small packets only."""
FULL_SIZE_RECOVERY_S = 3.0
"""For this long after a loss, replies are no proof against another tunnel: it may be recovering from the same fault."""
MAX_REPORTED_MISSES = 5
"""Each consecutive miss up to this count triggers `on_change`."""
RENEW_AFTER_MISSED = 10
"""During an outage, the ICMP identifier changes once per this many probes (see EchoSocket.renew_identifier)."""

_MAX_LARGE_PENDING = 32
_TRANSIENT_ERRORS = frozenset({errno.EMSGSIZE, errno.ENOBUFS, errno.EAGAIN, errno.EPERM})
"""Send errors after which the socket stays usable and may still receive replies."""

FullSizeStatus = Literal["passing", "failing", "unknown"]

_Summary = tuple[ProbeStatus, FullSizeStatus, int, bool, bool, bool]
"""The values whose change triggers `on_change`: result, full-size result, misses, settled, lossy, congested."""
_HEALTHY: _Summary = ("passing", "passing", 0, True, False, False)


@dataclass(frozen=True)
class ProbeState:
    """A prober's result and statistics. ``full_size`` is separate, to distinguish an MTU fault from a dead path.

    ``send_errno`` is the error of the last send, or 0.
    """

    stats: ProbeStats
    full_size: FullSizeStatus
    send_errno: int
    congested: bool = False
    full_size_passed_s: float = -inf
    """When the latest full-size probe that got a reply was sent, unless one was lost recently."""
    full_size_lost_s: float = -inf
    """While full-size probes are being lost, when the first of them was sent."""
    full_size_missed: int = 0

    @property
    def status(self) -> ProbeStatus:
        """The path's health according to the small (not MTU-sized) pings: passing, doubtful, failing or unknown."""
        return self.stats.status


class Prober:
    """Probes one tunnel continuously. :meth:`evaluate` may be called at any time, even from a callback."""

    def __init__(
        self,
        device: str,
        source: str,
        destination: str,
        interval_ms: int,
        clock: Clock,
        on_change: Callable[[ProbeState], None],
        mtu: int = 1280,
        namespace: str | None = None,
    ) -> None:
        """Set up ICMP probing from `source` to `destination` through the tunnel `device`.

        `on_change` is called from the event loop when the path's health or its miss count (up to MAX_REPORTED_MISSES)
        changes. It must not block or raise. `mtu` is the IP packet size of a full-size probe.
        """
        self._device = device
        self._source = source
        self._destination = destination
        self._interval_s = interval_ms / 1000
        # Probers of one tunnel share a phase, and so share event loop wake-ups. Different tunnels are staggered, so
        # that they do not delay each other.
        self._phase_s = crc32(device.encode()) / 2**32 * self._interval_s
        self._clock = clock
        self._on_change = on_change
        self._mtu = mtu
        self._namespace = namespace
        self._window = ProbeWindow(self._interval_s, FIRST_REPLY_S)
        self._counters = Counters(device, namespace)
        self._congestion = Congestion(self._interval_s, self._window)
        self._large: dict[int, float] = {}
        """Send times of the latest full-size probes that have no reply, by number."""
        self._large_passed_s = self._large_lost_s = self._large_recovered_s = -inf
        self._large_lost = 0
        self.sibling: Prober | None = None
        """The prober of the other address family in the same tunnel."""
        self.peers: Sequence[Prober] = ()
        """The probers of the other tunnels. They repeat a full-size probe that is lost here, for comparison."""
        self.in_shared_outage = False
        """Whether the tunnel's silence began with that of all others, so that its missed probes are not packet loss."""
        self.session_down_at_s: Callable[[], float | None] = lambda: None
        """Returns when the tunnel's BGP session went down, or None if it is up."""
        self.is_idle: Callable[[], bool] = lambda: False
        """Returns whether the site is idle."""
        self.may_rest: Callable[[bool], bool] = lambda is_calm: False
        """Takes whether this tunnel is clean and quiet, and returns whether its probes may be rare."""
        self._resting_probes = RestingProbes()
        self.hearing: Hearing | None = None
        self.on_hearing: Callable[[], None] = lambda: None
        """Called from the event loop after `hearing` has got a regular probe or replies."""
        self._full_size: FullSizeStatus = "unknown"
        self._number = 0
        self._send_errno = 0
        self._socket: EchoSocket | None = None
        self._tick_timer = Timer(clock, self._tick)
        self._reply_timer = Timer(clock, self._check_replies)
        self._large_sent_s = float("-inf")
        self._notified: _Summary | None = ("unknown", "unknown", 0, False, False, False)
        """The last state passed to `on_change`. None forces a call, after `evaluate` returned a different state."""

    def evaluate(self) -> ProbeState:
        """Read all queued echo replies and return the tunnel's current health and probe statistics."""
        self._collect()
        state = self._state(self._clock.now())
        if _summary(state) != self._notified:
            self._notified = None
        return state

    def can_rest(self) -> bool:
        """Return whether large probes may be rare while they pass: the site is idle, and the tunnel is not in use."""
        return self.is_idle() and not self._congestion.is_in_use(self._clock.now())

    def listen(self) -> None:
        """Read the tunnel's counters into `hearing`."""
        self._count(self._counters.read())

    def _count(self, counters: Traffic | None) -> None:
        if counters is not None and self.hearing is not None:
            self.hearing.count(counters.sent_packets, counters.received_packets, self._clock.now())

    def probe_at_once(self) -> None:
        """Send a probe that only `hearing` counts."""
        self._number += 1
        self._transmit(None)

    def start(self) -> None:
        """Start pinging through the tunnel. A missing interface or address counts as a miss, not an error."""
        self._tick()

    def close(self) -> None:
        """Stop probing and close the sockets."""
        self._tick_timer.cancel()
        self._reply_timer.cancel()
        self._counters.close()
        self._close_socket()

    def _tick(self) -> None:
        now = self._clock.now()
        self._window.check_for_stall(now)
        # After a stall, skip the missed ticks instead of sending a burst.
        self._tick_timer.schedule(next_probe_time(now, self._interval_s, self._phase_s))
        if (counters := self._counters.read()) is not None:
            self._congestion.sample(counters, now)
        self._count(counters)
        if now >= self._large_sent_s + self._full_size_interval_s():
            self._large_sent_s = now
            self._send(self._mtu)
        if self._skips(counters, now):
            self._window.record_skipped(now)
            return
        self._send(None)
        # A healthy path needs no timer per reply: the first overdue one decides nothing, and is noticed here.
        if self._is_impaired(now) or self._large_lost or self._notified != _HEALTHY:
            self._check_replies()
        self.on_hearing()

    def _skips(self, counters: Traffic | None, now: float) -> bool:
        """Return whether this tick needs no small probe."""
        is_in_use = self._congestion.is_in_use(now) or (self.hearing is not None and self.hearing.is_busy)
        is_calm = self._notified == _HEALTHY and not (is_in_use or self._large_lost or self._is_impaired(now))
        is_resting = self.may_rest(is_calm) and is_calm
        # A full-size probe counts as lost only once a small one has overtaken it.
        is_awaiting = self._window.has_pending or self._large_sent_s == now or self._window.has_stalled(now)
        return counters is not None and self._resting_probes.skips(
            counters.sent_packets, counters.received_packets, is_resting=is_resting and not is_awaiting
        )

    def _full_size_interval_s(self) -> float:
        if self._large_lost:
            return FULL_SIZE_RETRY_S
        # `_large_passed_s` is reset by a loss, and is older than `_large_sent_s` while a reply is outstanding.
        passed = self._large_passed_s >= self._large_sent_s
        if passed and self.can_rest() and not any(x._large_lost for x in self.peers):  # noqa: SLF001
            return FULL_SIZE_IDLE_INTERVAL_S
        return FULL_SIZE_INTERVAL_S

    def _is_impaired(self, now: float) -> bool:
        return bool(self._window.overdue(now) or self._window.losses or self._congestion.is_congested(now))

    def _close_socket(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, packet_bytes: int | None) -> None:
        self._number += 1
        if packet_bytes is None:
            self._window.record_sent(self._number, self._clock.now())
        else:
            self._large[self._number] = self._large_sent_s
            if len(self._large) > _MAX_LARGE_PENDING:
                del self._large[next(iter(self._large))]
        self._transmit(packet_bytes)
        if packet_bytes is None and self._socket is not None and self._long_silent():
            self._socket.renew_identifier()

    def _transmit(self, packet_bytes: int | None) -> None:
        if packet_bytes is None and self.hearing is not None:
            self.hearing.probe_sent(self._number, self._clock.now())
        try:
            sock = self._socket or self._open()
            self._send_errno = sock.send(self._destination, self._number, packet_bytes)
        except KernelRefused as error:
            self._send_errno = error.errno
        if self._send_errno and self._send_errno not in _TRANSIENT_ERRORS:
            self._close_socket()  # it is bound to an interface index, which changes if the interface is recreated

    def _long_silent(self) -> bool:
        due = self._number % RENEW_AFTER_MISSED == 0
        return due and self._window.overdue(self._clock.now()) >= RENEW_AFTER_MISSED

    def _open(self) -> EchoSocket:
        opened = EchoSocket(self._source, self._destination, self._device, self._namespace)
        opened.compact = True
        opened.listen(self._on_readable)
        self._socket = opened
        return opened

    def _on_readable(self) -> None:
        self._collect()
        if self._notified != _HEALTHY:  # what a reply can make worse is not urgent, and waits for the next probe
            self._notify()
        self.on_hearing()

    def _check_replies(self) -> None:
        self._collect()
        self._notify()
        now = self._clock.now()
        if 0 < self._window.overdue(now) < MAX_REPORTED_MISSES and (due := self._window.next_due(now)) is not None:
            self._reply_timer.schedule(due)

    def _collect(self) -> None:
        self._window.check_for_stall(self._clock.now())
        self._window.in_shared_outage = self.in_shared_outage
        if self._socket is not None:
            self._socket.receive(self._on_reply)

    def _on_reply(self, number: int, _sender: str) -> bool:
        """Record the echo reply to probe `number`. Returns True if no probe, MTU-sized ones aside, is outstanding."""
        now = self._clock.now()
        if self.hearing is not None:
            self.hearing.probe_answered(number, now)
        if number in self._large:
            if (sent_s := self._large.pop(number)) >= self._large_recovered_s:
                self._large_passed_s = sent_s
            self._large_lost_s = -inf
            self._large_lost, self._full_size = 0, "passing"
        elif self._window.record_reply(number, now) and number - 1 in self._large:
            # Only a full-size probe that was overtaken counts as lost: neither delay nor an outage is an MTU fault.
            self._large_lost += 1
            self._large_passed_s, self._large_recovered_s = -inf, now + FULL_SIZE_RECOVERY_S
            if self._large_lost == 1:
                self._large_lost_s = self._large[number - 1]
                for peer in self.peers:
                    peer._large_sent_s = min(peer._large_sent_s, now + FULL_SIZE_RETRY_S - FULL_SIZE_INTERVAL_S)  # noqa: SLF001
            limit = FULL_SIZE_MISSES_CONGESTED if self._congestion.is_congested(now) else FULL_SIZE_MISSES
            if self._large_lost >= limit:
                self._full_size = "failing"
        return not self._window.has_pending and not (self.hearing and self.hearing.awaits_probe)

    def _state(self, now: float) -> ProbeState:
        result = self._window.evaluate(now)
        # A full queue may drop a few probes of one IP version and by chance none of the other.
        fails_alone = result.missed >= MAX_REPORTED_MISSES and self._is_sibling_clear(now)
        if result.status == "failing" and result.last_reply_s is not None and not fails_alone:
            counters, down_at_s = self._counters.read(), self.session_down_at_s()
            if counters is not None and self._congestion.shows_liveness(counters, result.last_reply_s, now, down_at_s):
                result = replace(result, status="doubtful", missed=1, settled=self._window.is_steady)
        congested = self._congestion.is_congested(now)
        return ProbeState(
            result,
            self._full_size,
            self._send_errno,
            congested,
            self._large_passed_s,
            self._large_lost_s,
            self._large_lost,
        )

    def _is_sibling_clear(self, now: float) -> bool:
        """Return whether the other IP version's probes in this tunnel pass without queueing or loss.

        If they do, congestion cannot explain this prober's missing replies.
        """
        return self.sibling is not None and not self.sibling._is_impaired(now)  # noqa: SLF001

    def _notify(self) -> None:
        state = self._state(self._clock.now())
        if (summary := _summary(state)) != self._notified:
            self._notified = summary
            self._on_change(state)


def _summary(state: ProbeState) -> _Summary:
    stats = state.stats
    missed = min(stats.missed, MAX_REPORTED_MISSES)
    return state.status, state.full_size, missed, stats.settled, stats.lossy, state.congested
