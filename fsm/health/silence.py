"""Tells from a tunnel's traffic that its gateway has fallen silent alone, long before any timer would.

A live gateway answers. So a packet that stays unanswered starts a *burst*: rounds of probes to that gateway and to its
standbys, the *witnesses*. The gateway is silent once a witness has answered several rounds and it has sent nothing at
all. Any packet from it ends the burst. A full uplink therefore gives no verdict, and neither does a fault that the
witness shares.

The verdict may be wrong, as when the gateway only stalls. It must cause nothing that cannot be taken back.

Pure: every method takes `now` in seconds of one clock.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from itertools import islice
from math import inf
from typing import NamedTuple

PROOFS = 3
"""The probes that a witness must answer, and the gateway must miss, in the same time."""
QUICK_ROUNDS, TICKS_PER_SLOW_ROUND, BURST_S = 6, 4, 2.0
"""A burst has two rounds a tick at first, and later fewer. After `BURST_S` only the regular probes go on."""
ROUND_TRIPS, FIRST_REPLY_S = 32, 1.0
"""How many round trips the timeout follows, and the timeout before there are `PROOFS` of them."""
BUSY_SPAN_S, CONTROL_PACKETS = 0.25, 5
"""Clients are sending if a span has this many packets more than BFD and the small probes explain."""
STREAM_PACKETS = 3
"""This many packets in one tick count as those of two."""
BURST_CREDIT, BURST_COST_S = 10, 1.0
"""Clients' packets start this many bursts in a row, and then one in `BURST_COST_S`: some traffic has no answers."""
USUAL_STALLS, STALL_MEMORY_S, STALL_MARGIN = 3, 600.0, 1.25
"""A gateway that has come back from this many verdicts lately must be silent for longer than it was then."""
RETURN_AFTER_INTERVALS = 1.5
"""A gateway that is heard after this long has returned. It cannot return again before it has answered a probe: one
that sends but receives nothing is heard at such intervals for ever."""

_MAX_TICK_S, _MIN_TICK_S, _TICKS_PER_INTERVAL = 0.01, 0.003, 15
_MAX_REMEMBERED = 512


def tick_s(probe_interval_s: float) -> float | None:
    """Return how often to look at a busy tunnel, or None if the regular probes are too frequent to be beaten."""
    tick = min(probe_interval_s / _TICKS_PER_INTERVAL, _MAX_TICK_S)
    return tick if tick >= _MIN_TICK_S else None


class Sent(Enum):
    """What has gone into a tunnel."""

    PROBE = auto()
    SYN = auto()
    TRAFFIC = auto()
    """Any packets within one tick. One tick's may well need no answer, like a connection's last ACK."""


_OVERDUE_FOR_BURST = {Sent.PROBE: 1, Sent.SYN: 1, Sent.TRAFFIC: 2}


class _Unanswered(NamedTuple):
    """Something that was sent between two instants."""

    kind: Sent
    earliest_s: float
    latest_s: float


@dataclass(frozen=True, slots=True)
class Silence:
    """The verdict on a gateway that was last heard at `since_s`, and has answered no probe from `probed_s` on.

    It was reached at `found_s`, thanks to `witness`.
    """

    since_s: float
    probed_s: float
    found_s: float
    witness: str

    def __str__(self) -> str:
        return f"for {(self.found_s - self.since_s) * 1000:.0f} ms while {self.witness} answered {PROOFS} probes"


class Hearing:
    """What an edge has sent into one tunnel, and what it has heard from there."""

    def __init__(self, probe_interval_s: float) -> None:
        self._interval_s = probe_interval_s
        self.tick_s = tick_s(probe_interval_s) or probe_interval_s
        self.heard_s = -inf
        """Nothing has arrived later, up to the last `count`."""
        self._returned_s = self._answered_s = -inf
        self.timeout_s, self.shortest_s = FIRST_REPLY_S, 0.0
        """An answer takes between these times."""
        self.is_busy = False
        self.silence: Silence | None = None
        """It stands until the gateway is heard."""
        self._round_trips: deque[float] = deque(maxlen=ROUND_TRIPS)
        self._in_flight: dict[int, float] = {}
        self._answered: deque[tuple[float, float]] = deque(maxlen=_MAX_REMEMBERED)
        """When each of the latest answered probes was sent, and when it would have been sent on a free path."""
        self._unanswered: deque[_Unanswered] = deque(maxlen=_MAX_REMEMBERED)
        self._counted: tuple[float, int, int] | None = None
        self._span: tuple[float, int] | None = None
        """The time and the count of sent packets from which `is_busy` is judged next."""
        self._probes = 0
        self._burst_s: float | None = None
        self._rounds, self._round_s = 0, -inf
        self._paid_until_s = dict.fromkeys(Sent, -inf)
        self._stalls: deque[tuple[float, float]] = deque(maxlen=_MAX_REMEMBERED)
        """The end and the length of each silence that had a verdict, and ended before a failover was due."""

    # ---- what happens in the tunnel ----------------------------------------------------------------------------------

    def count(self, sent: int, received: int, now: float) -> None:
        """Record the tunnel's packet counters."""
        others = sent - self._probes
        counted_s, others_before, received_before = self._counted or (now, others, received)
        self._counted = now, others, received
        if self.is_busy and others > others_before and self._burst_s is None:
            is_stream = others - others_before >= STREAM_PACKETS
            self._unanswered += [_Unanswered(Sent.TRAFFIC, counted_s, now)] * (2 if is_stream else 1)
        if received > received_before:
            self._hear(now)
        began_s, others_then = self._span = self._span or (now, others)
        if now - began_s >= BUSY_SPAN_S:
            self.is_busy = others - others_then > CONTROL_PACKETS + 1.5 * (now - began_s) / self._interval_s
            self._span = now, others

    def syn_sent(self, at_s: float) -> None:
        if self._burst_s is None:
            self._unanswered.append(_Unanswered(Sent.SYN, at_s, at_s))

    def probe_sent(self, number: int, now: float) -> None:
        self._probes += 1
        self._unanswered.append(_Unanswered(Sent.PROBE, now, now))
        self._in_flight[number] = now
        if len(self._in_flight) > _MAX_REMEMBERED:
            del self._in_flight[next(iter(self._in_flight))]

    def probe_answered(self, number: int, now: float) -> None:
        if (sent_s := self._in_flight.pop(number, None)) is None:
            return
        self._in_flight = {later: at_s for later, at_s in self._in_flight.items() if later > number}
        self._answered.append((sent_s, now - self.shortest_s))
        self._round_trips.append(now - sent_s)
        self._answered_s = now
        self._estimate_timeout()
        self._hear(now)

    @property
    def awaits_probe(self) -> bool:
        return bool(self._in_flight)

    def _estimate_timeout(self) -> None:
        """Follow the longest round trips, and not the usual one.

        Packets keep their order, so one that is slow holds up the whole burst, whose probes then count as one sample.
        The very longest is left out, because it is often a pause of this process.
        """
        ordered = sorted(self._round_trips)
        self.shortest_s = ordered[0]
        if len(ordered) >= PROOFS:
            self.timeout_s = ordered[-2] + max(self.tick_s, (ordered[-2] - ordered[0]) / 4)

    def _hear(self, now: float) -> None:
        """Any packet passes for the answer to all that was sent a round trip before."""
        if self.silence is not None and (length_s := now - self.silence.since_s) < 3 * self._interval_s:
            self._stalls.append((now, length_s))
        was_away = self.is_in_burst(now) and now - self.heard_s >= RETURN_AFTER_INTERVALS * self._interval_s
        if was_away and self._answered_s >= self._returned_s:
            self._returned_s = now
        self.heard_s, self.silence, self._burst_s = now, None, None
        recent = [each for each in self._unanswered if each.earliest_s + self.shortest_s > now + 1e-9]
        self._unanswered = deque(recent, maxlen=_MAX_REMEMBERED)

    @property
    def recovers_until_s(self) -> float:
        """Until then, the regular probes may still fail although the gateway has returned from a stall."""
        return self._returned_s + self._interval_s + self.timeout_s

    # ---- the burst ---------------------------------------------------------------------------------------------------

    def is_in_burst(self, now: float) -> bool:
        return self._burst_s is not None and now < self._burst_s + BURST_S

    def takes_round(self, now: float) -> bool:
        """Return whether the caller must now probe this gateway, and then its witnesses.

        In that order, a queue that they share cannot deliver a witness's answer first.
        """
        if self._burst_s is None:
            if (kind := next((kind for kind in Sent if self._burst_due_s(kind) <= now), None)) is None:
                return False
            self._burst_s, self._rounds, self._round_s = now, 0, -inf
            if kind is not Sent.PROBE:
                self._paid_until_s[kind] = max(self._paid_until_s[kind], now) + BURST_COST_S
        pause_s = self._spacing_s if self._rounds < QUICK_ROUNDS else TICKS_PER_SLOW_ROUND * self.tick_s
        if not self.is_in_burst(now) or now < self._round_s + pause_s:
            return False
        self._rounds, self._round_s = self._rounds + 1, now
        return True

    @property
    def _spacing_s(self) -> float:
        """The time to the burst's next look."""
        return self.tick_s / 2 if self._rounds < QUICK_ROUNDS else self.tick_s

    def _burst_due_s(self, kind: Sent) -> float:
        """Return when the unanswered packets of one kind start a burst."""
        times = (each.latest_s for each in self._unanswered if each.kind is kind)
        sent_s = next(islice(times, _OVERDUE_FOR_BURST[kind] - 1, None), inf)
        return max(sent_s + self.timeout_s, self._paid_until_s[kind] - (BURST_CREDIT - 1) * BURST_COST_S)

    def next_look_s(self, now: float) -> float:
        """Return when to `count` and call `takes_round` again, unless something is sent or answered before."""
        if self._burst_s is not None:
            return now + self._spacing_s if self.is_in_burst(now) else inf
        due_s = min(map(self._burst_due_s, Sent)) if self._unanswered else inf
        return min(due_s, now + self.tick_s) if self.is_busy else due_s

    # ---- the verdict -------------------------------------------------------------------------------------------------

    def judge(self, witnesses: Mapping[str, Hearing], now: float) -> None:
        """Set `silence` if it is proven. Read the witnesses' answers first, and then `count`."""
        if self.silence is None and self._burst_s is not None and now - self.heard_s >= self._patience_s(now):
            witness = next((name for name, each in witnesses.items() if self.is_outlived_by(each, now)), None)
            if witness is not None and self.heard_s > -inf:
                self.silence = Silence(self.heard_s, self._unanswered_probes_s()[0], now, witness)

    def is_outlived_by(self, witness: Hearing, now: float) -> bool:
        """Whether `witness` has answered `PROOFS` probes, and this gateway has missed as many that are no older."""
        missed = [sent_s for sent_s in self._unanswered_probes_s() if sent_s + self.timeout_s <= now]
        if len(missed) < PROOFS:
            return False
        answered = [each for each in witness._answered if each[0] >= missed[0]]
        if len(answered) < PROOFS:
            return False
        # After a shared outage only the probes since its end count, and after a shared delay a longer path is later.
        first_sent_s, first_released_s = answered[0]
        return now >= first_released_s + self.timeout_s and missed[-PROOFS] >= first_sent_s - self.tick_s / 4

    def _unanswered_probes_s(self) -> list[float]:
        return [each.latest_s for each in self._unanswered if each.kind is Sent.PROBE]

    def _patience_s(self, now: float) -> float:
        lengths = sorted(length_s for ended_s, length_s in self._stalls if now - ended_s < STALL_MEMORY_S)
        return STALL_MARGIN * lengths[-USUAL_STALLS] if len(lengths) >= USUAL_STALLS else 0.0
