"""Tells a congested tunnel from a dead one, by its interface counters and the probes' delay. Pure."""

from collections import deque
from math import inf

from dataplane.host.traffic import Traffic
from dataplane.probe.window import WINDOW, ProbeWindow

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
HOLD_S = 10.0
"""A path counts as congested for this long after the last sign, so that BGP and the loss rate can recover."""


class Congestion:
    """The congestion detector of one tunnel. Call `sample` once per probe interval."""

    def __init__(self, interval_s: float, window: ProbeWindow) -> None:
        self._interval_s, self._window = interval_s, window
        self._hold_s = max(HOLD_S, 1.5 * WINDOW * interval_s)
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
