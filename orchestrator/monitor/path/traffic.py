"""Detects packet loss inside a host by comparing counts of TCP handshake packets entering and leaving it. No I/O."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf

from dataplane.nft.path_table import COUNTED, Side
from fsm.backoff import Backoff
from fsm.hold_down import HoldDown

QUIET_ROUNDS = 8
"""Rounds without a lost packet after which a loss is forgotten."""


@dataclass(slots=True)
class Loss:
    """Counts the TCP handshake packets of one direction that have entered the host since one last left it."""

    packets: int = 0
    rounds: int = 0
    quiet: int = 0
    presumed: int = 0
    """The packets that stand for a first round in which none left, while those that entered were not counted."""

    def record(self, entered: int, left: int) -> None:
        self.quiet = 0 if entered else self.quiet + 1
        if left or self.quiet >= QUIET_ROUNDS:
            self.packets = self.rounds = self.presumed = 0
        elif entered:
            self.packets, self.rounds = self.packets + entered, self.rounds + 1

    def presume(self, expected: int) -> None:
        """Count a round in which about `expected` packets should have left. Only a counted loss can confirm it."""
        self.quiet, self.presumed = 0, min(max(expected, 1), 2)

    @property
    def is_total(self) -> bool:
        """Whether the host loses all handshake packets: at least 3 entered over 2 or more inspections, none left.

        One client's retransmissions are enough to show that; a single burst is not.
        """
        return self.packets + self.presumed >= 3 and self.rounds + bool(self.presumed) >= 2


class Traffic:
    """Tracks the nftables TCP handshake counters of one IP version to detect lost requests and replies."""

    def __init__(self, version: int) -> None:
        self._version = version
        self._before = dict.fromkeys(COUNTED, 0)
        self.recent = dict(self._before)
        """The increase in the last round."""
        self.requests, self.replies = Loss(), Loss()
        self.unmarked = Loss()
        """The requests that have left a gateway without their connection mark, since a reply last entered a tunnel."""
        self.reached = False
        """Whether a request has ever entered the forward hook."""

    def record(self, counters: Mapping[str, int]) -> None:
        now = {name: counters.get(f"{name}{self._version}", 0) for name in self._before}
        new = self.recent = {name: max(now[name] - self._before[name], 0) for name in self._before}
        self._before, self.reached = now, self.reached or bool(new["requests_in"] or new["requests_out"])
        scan = new["known_in"] * 2 < new["requests_in"]  # clients ask for services, a scanner mostly for other ports
        self.requests.record(0 if scan else new["known_in"], new["requests_out"])
        self.replies.record(new["replies_in"], new["replies_out"])
        self.unmarked.record(new["unmarked"], new["replies_out"])

    def suspects(self, attached: Collection[Side], *, edge: bool, counts_arrivals: bool) -> set[Side]:
        """Return the sides of which nothing left in the last round, although something may have entered.

        A side that was not `attached` gets that round counted, so that the next one can already confirm its loss.
        """
        new, suspected = self.recent, set[Side]()
        arrived = max(new["arrived"] - new["probed"], 0)
        sides = {
            Side.REQUESTS: (self.requests, arrived, new["requests_out"]),
            # A gateway's own services get no forwarded request. An edge's arrivals include its own ports.
            Side.REPLIES: (self.replies, max(new["requests_out"], 0 if edge else arrived), new["replies_out"]),
        }
        for side, (loss, expected, left) in sides.items():
            if not left and (expected or loss.packets or not counts_arrivals):
                suspected.add(side)
                if side not in attached:
                    loss.presume(expected)
        return suspected


HOLD_S = Backoff(10.0, 3600.0)
"""How long counters stay after the last suspicion."""


class Attention:
    """Decides which of the forwarding checks' optional counters are attached. No I/O.

    Attaches a side at once, and detaches it after a hold time.

    Each change is a transaction, after which programs list the rule set again. The time therefore doubles whenever a
    suspicion returns within the longest hold, so that scanners leave the counters attached, and do not toggle them.
    """

    def __init__(self) -> None:
        self.sides: set[Side] = set()
        self._calm = HoldDown[Side]()
        self._hold_s = dict.fromkeys(Side, HOLD_S.first)
        self._detached_s = dict.fromkeys(Side, -inf)

    def update(self, suspected: Collection[Side], now_s: float) -> None:
        for side in Side:
            is_over = self._calm.observe(side, side not in suspected, now_s, self._hold_s[side])
            if side in suspected and side not in self.sides:
                is_again = now_s - self._detached_s[side] < HOLD_S.longest
                self._hold_s[side] = HOLD_S.after(self._hold_s[side]) if is_again else HOLD_S.first
                self.sides.add(side)
            elif is_over and side in self.sides:
                self._detached_s[side] = now_s
                self.sides.remove(side)
