"""Decides when a tunnel follows its router to another line, and which changes of its source address deserve a note.

A router with two lines keeps each flow on the line where it began, and a tunnel is one endless flow. No address shows
which line is the main one: it may have a new address when it returns. But the router puts every new flow on the line
that it prefers. So a tunnel moves once all new flows have come from one other address for a while. If its address has
changed for good, new flows come from the same one, and nothing happens.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address, ip_network
from math import inf

from fsm.backoff import Backoff
from fsm.records.telemetry import MAX_CHANGES, SourceChange, SourceHistory

INTERVAL_S, UNCHANGED_INTERVAL_S = 30.0, 600.0
"""Between two probes of a tunnel that `may_be_stuck`, and of any other."""
MAX_UNANSWERED = 10
"""A gateway that has answered none of this many probes is rarely asked."""
CONFIRM_INTERVAL_S = 6.0
FLOWS, QUORUM = 4, 3
"""The flows of a probe that confirms another line, and how many of them must arrive, in each direction."""
HOLD_S = Backoff(30.0, 960.0)
"""How long the other line must work. That takes 21 flows, which a router that balances its lines does not keep on one.

It doubles with each move that has no effect, or does not last for SETTLED_S.
"""
SETTLED_S = 600.0
FORGET_S = 1800.0
"""A line that was away for this long has had an outage, and is not flapping."""
_MOVE_S = 30.0
"""The edge has read the result of a move by then."""

_HOUR_MS = 3_600_000
NOTE_MS, BACKUP_NOTE_MS = _HOUR_MS, 7 * 24 * _HOUR_MS
"""After this long, an unknown address and a known backup line are taken to be permanent."""
STATIC_MS = 30 * 24 * _HOUR_MS


def address_of(endpoint: str) -> str:
    """Return the address in a numeric HOST:PORT, or "" if it is not one."""
    try:
        address = ip_address(endpoint.rpartition(":")[0].strip("[]").partition("%")[0])
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)


def same_line(one: str, other: str) -> bool:
    """Compare two addresses, and IPv6 addresses by their /64: a host rotates its temporary addresses within that."""
    if one != other and ":" in one and ":" in other:
        return ip_network((one, 64), strict=False) == ip_network((other, 64), strict=False)
    return one == other


def with_change(history: SourceHistory, change: SourceChange) -> SourceHistory:
    """Add a change. A line whose address changes every day has no usual one, so only its first change gets a note."""
    last = history.changes[-1] if history.changes else None
    usual = change.before if last is None or change.at_ms - last.at_ms >= STATIC_MS else history.usual
    was_usual, changes = same_line(change.before, usual), (*history.changes, change)[-MAX_CHANGES:]
    if change.followed:
        backup = history.backup if was_usual else change.before
        return SourceHistory(changes, change.after, 0, "" if same_line(backup, change.after) else backup)
    if same_line(change.after, usual):
        return replace(history, changes=changes, usual=usual, left_ms=0)
    if was_usual or (same_line(change.after, history.backup) and not is_away(history, change.at_ms)):
        return SourceHistory(changes, change.before, change.at_ms, history.backup)
    return replace(history, changes=changes)


def is_on_backup(history: SourceHistory) -> bool:
    return bool(history.changes) and same_line(history.changes[-1].after, history.backup)


def is_away(history: SourceHistory, now_ms: int) -> bool:
    """Whether the tunnel has left its usual address, and may still return."""
    limit_ms = BACKUP_NOTE_MS if is_on_backup(history) else NOTE_MS
    return history.left_ms > 0 and 0 <= now_ms - history.left_ms < limit_ms


def may_be_stuck(history: SourceHistory, now_ms: int) -> bool:
    """Whether the tunnel's address changed within STATIC_MS, other than by its return from a backup line.

    Within that time, an outage of the main line cannot be told from a new address.
    """
    if not history.changes:
        return False
    last, previous = history.changes[-1], history.changes[-2:][0]
    has_returned = last.followed and not previous.followed and same_line(last.after, previous.before)
    return not has_returned and now_ms - last.at_ms < STATIC_MS


@dataclass(slots=True)
class LineFollower:
    """Schedules the probes of one tunnel, and judges their results. Times are seconds on a monotonic clock."""

    hold_s: float = HOLD_S.first
    _probed_s: float = -inf
    _candidate: str = ""
    """The other address from which new flows have come since `_since_s`."""
    _since_s: float = inf
    _offer: tuple[str, str, float] = ("", "", -inf)
    """The last move that the gateway was offered: the tunnel's endpoint then, the other address, and the time."""
    _moved_s: float = -inf
    _unanswered: int | None = 0
    """Probes since the tunnel last changed, or None once the gateway has answered any."""
    _seen_s: float = -inf
    """When a flow last came from another address than the tunnel's."""

    def flows_due(self, now_s: float, is_urgent: bool) -> int:
        """Return how many new flows to ask the gateway for now."""
        if self._candidate:
            is_long = self._probed_s - self._since_s > HOLD_S.first
            interval_s, flows = INTERVAL_S if is_long else CONFIRM_INTERVAL_S, FLOWS
        else:
            is_urgent = is_urgent and (self._unanswered or 0) < MAX_UNANSWERED
            interval_s, flows = INTERVAL_S if is_urgent else UNCHANGED_INTERVAL_S, 1
        return flows if now_s - self._probed_s >= interval_s - CONFIRM_INTERVAL_S / 2 else 0

    def on_probe(self, endpoint: str, sources: Sequence[str], now_s: float) -> bool:
        """Take the addresses of the flows that arrived from a probe at `now_s`. Returns whether to move the tunnel."""
        self._probed_s = now_s
        self._unanswered = None if sources or self._unanswered is None else self._unanswered + 1
        other = sources[0] if len(sources) >= (QUORUM if self._candidate else 1) else ""
        if other and not same_line(other, address_of(endpoint)):
            self.hold_s = HOLD_S.first if now_s - self._seen_s >= FORGET_S else self.hold_s
            self._seen_s = now_s
        if not other or same_line(other, address_of(endpoint)) or not all(same_line(other, x) for x in sources):
            self._interrupt()
        elif not same_line(other, self._candidate):
            self._candidate, self._since_s = other, now_s
        elif now_s - self._since_s >= self.hold_s - CONFIRM_INTERVAL_S / 2:
            self._offer = endpoint, other, now_s
            self._interrupt()
            return True
        return False

    def _interrupt(self) -> None:
        """Start the hold-down anew."""
        self._candidate, self._since_s = "", inf

    def on_silence(self) -> None:
        """Take note that the tunnel does not work. It is probed as soon as it does, as after the edge's start."""
        self._probed_s = -inf
        self._interrupt()

    def on_endpoint(self, before: str, after: str, now_s: float) -> bool:
        """Take a change of the tunnel's address or port, and return whether it is the move that was offered."""
        offered_at, other, offered_s = self._offer
        was_offered = before == offered_at and now_s - offered_s <= _MOVE_S
        if not was_offered and same_line(address_of(before), address_of(after)):
            return False
        self._unanswered = self._unanswered and 0
        followed = was_offered and same_line(other, address_of(after))
        if now_s - self._moved_s < SETTLED_S or (was_offered and not followed):
            self.hold_s = HOLD_S.after(self.hold_s)
        elif not followed:
            self.hold_s = HOLD_S.first
        self._offer, self._moved_s = ("", "", -inf), now_s if followed else -inf
        self._interrupt()
        return followed
