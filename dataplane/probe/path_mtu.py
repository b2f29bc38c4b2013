"""Finds the largest packet that passes a tunnel in both directions, without relying on ICMP errors (RFC 8899)."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from dataplane.errors import KernelRefused
from dataplane.probe.icmp import EchoSocket
from dataplane.probe.timer import Timer
from fsm.ports import Clock

ROUND_S = 1.0
INTERVAL_S, IDLE_INTERVAL_S = 30.0, 120.0
"""The pause after a round that confirms the result."""
RAISE_AFTER, LOWER_AFTER = 2, 8
"""Rounds in a row that change the result. Chance can lose a packet, but cannot deliver one that is too big."""


@dataclass
class MtuSearch:
    """Derives a path's MTU from the largest packet that was answered in each round. It is 0 until it is known."""

    largest: int
    mtu: int = 0
    _rounds: list[int] = field(default_factory=list)

    def record(self, answered: int) -> None:
        rounds = self._rounds = [*self._rounds, answered][-LOWER_AFTER:]
        passed = min(rounds[-RAISE_AFTER:]) if len(rounds) >= RAISE_AFTER else 0
        if passed == self.largest or 0 < self.mtu < passed:
            self.mtu = passed
        elif len(rounds) == LOWER_AFTER:
            self.mtu = min(max(rounds), self.mtu or self.largest)


@dataclass(frozen=True)
class MtuTarget:
    """Where to send the probes. `base` is the MTU that needs no proof, and `sizes` are the larger ones to try."""

    device: str
    source: str
    destination: str
    base: int
    sizes: Sequence[int]


class MtuProber:
    """Probes one tunnel. Losses count only while it `is_reliable`. `on_change` must not block or raise."""

    def __init__(
        self, target: MtuTarget, clock: Clock, is_reliable: Callable[[], bool], on_change: Callable[[], None]
    ) -> None:
        self.target, self.search = target, MtuSearch(max(target.sizes))
        self._clock, self._is_reliable, self._on_change = clock, is_reliable, on_change
        self._socket: EchoSocket | None = None
        self._timer = Timer(clock, self._tick)
        self._timer.schedule(clock.now())
        self._unanswered = 0
        self.is_idle: Callable[[], bool] = lambda: False
        self._idle_until_s = -inf

    def close(self) -> None:
        self._timer.cancel()
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _tick(self) -> None:
        now = self._clock.now()
        if self.is_idle() and now < self._idle_until_s:
            self._timer.schedule(now + INTERVAL_S)
            return
        can_pause = self._socket is not None and self._end_round(self._socket)
        if not can_pause and self._is_reliable():
            self._start_round()
        self._idle_until_s = now + IDLE_INTERVAL_S if can_pause else -inf
        self._timer.schedule(now + (INTERVAL_S if can_pause else ROUND_S))

    def _start_round(self) -> None:
        """Send one probe of each size, numbered by it. A new socket ignores late replies to an earlier round."""
        target = self.target
        with suppress(KernelRefused):  # the interface is being recreated
            self._socket = EchoSocket(target.source, target.destination, target.device)
            for size in reversed(target.sizes):  # the largest first, where a short queue is least likely to drop it
                self._socket.send(target.destination, size, size)
            self._socket.send(target.destination, target.base)  # small: it only tells loss from an outage

    def _end_round(self, sock: EchoSocket) -> bool:
        """Record the replies, and return whether the next round can wait."""
        numbers, before = set[int](), self.search.mtu
        sock.receive(lambda number, _sender: numbers.add(number))
        self.close()
        answered = max(numbers & {self.target.base, *self.target.sizes}, default=0)
        self._unanswered = 0 if answered else self._unanswered + 1
        if not answered or not self._is_reliable():
            return self._unanswered >= LOWER_AFTER
        self.search.record(answered)
        if self.search.mtu != before:
            self._on_change()
        return answered == self.search.mtu
