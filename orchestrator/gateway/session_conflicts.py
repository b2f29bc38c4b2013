"""Finds session addresses that another device on the LAN uses, or none, from the answers to ARP and NDP probes. No I/O.

A gateway that holds one answers too. It is recognised by its announcements, or by the MAC that answers for its LAN
address: a hung agent does not keep announcing. Times are seconds on one clock.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf

PROBE_INTERVAL_S, SUSPECT_INTERVAL_S = 5.0, 1.0
REPLY_TIMEOUT_S = 0.2
"""How long a new address waits for an answer to its first probe before it is used."""
CONFIRM_S = 3.0
"""How long a device must keep answering. Until then it may be a gateway whose announcement is still to come."""
FREE_AFTER_S = 10.0
"""How long a device must be silent for its address to count as free."""
ANNOUNCEMENT_VALID_S = 15.0
"""How long after an announcement its sender counts as a gateway. A dead agent's address expires sooner."""
TIMED_REPLIES, REPLY_MARGIN_S = 16, 0.002
"""A holder gets twice the median time of this many answers, and the margin. The slowest are pauses of this process."""


@dataclass(slots=True)
class _Address:
    first_probe_s: float
    next_probe_s: float
    replies: dict[str, tuple[float, float]] = field(default_factory=dict)
    """The first and last answer of each device that is not a gateway, by MAC."""
    announcements: dict[str, float] = field(default_factory=dict)
    heard_s: float = -inf
    """When any host last answered for it or announced it."""


class AddressConflicts:
    """Schedules the probes, and evaluates the answers."""

    def __init__(self) -> None:
        self._addresses: dict[str, _Address] = {}
        self._peers: dict[str, str] = {}
        """The MAC that last answered for each other gateway's LAN address."""
        self._probed_s: dict[str, float] = {}
        """The addresses of the last round that have not answered."""
        self._delays: deque[float] = deque(maxlen=TIMED_REPLIES)

    def due(self, addresses: Collection[str], peers: Collection[str], now: float) -> list[str]:
        """Return those of `addresses` and of the other gateways' LAN addresses to probe now, and forget all others."""
        self._addresses = {each: self._addresses.get(each) or _Address(now, now) for each in addresses}
        self._peers = {each: self._peers.get(each, "") for each in peers}
        due = []
        for address, state in self._addresses.items():
            state.replies = {mac: seen for mac, seen in state.replies.items() if now - seen[1] < FREE_AFTER_S}
            state.announcements = {
                m: at_s for m, at_s in state.announcements.items() if now - at_s < ANNOUNCEMENT_VALID_S
            }
            if now >= state.next_probe_s:
                state.next_probe_s = now + PROBE_INTERVAL_S
                due.append(address)
        if not due:
            return []
        self._probed_s = dict.fromkeys([*self._peers, *due], now)
        return list(self._probed_s)

    def on_reply(self, address: str, mac: str, now: float) -> None:
        if (delay_s := now - self._probed_s.pop(address, -inf)) < REPLY_TIMEOUT_S:
            self._delays.append(delay_s)
        self._hear(address, now)
        if address in self._peers and address not in self._addresses:
            self._peers[address] = mac
            for each in self._addresses.values():
                each.replies.pop(mac, None)
        elif (state := self._addresses.get(address)) and mac not in (*state.announcements, *self._peers.values()):
            state.replies[mac] = state.replies.get(mac, (now, now))[0], now
            state.next_probe_s = min(state.next_probe_s, now + SUSPECT_INTERVAL_S)

    def on_announcement(self, address: str, mac: str, now: float) -> None:
        """Record a gratuitous ARP or unsolicited NA."""
        self._hear(address, now)
        if (state := self._addresses.get(address)) and self.foreign_owner(address) != mac:
            state.announcements[mac] = now
            state.replies.pop(mac, None)

    def _hear(self, address: str, now: float) -> None:
        if address in self._addresses:
            self._addresses[address].heard_s = now

    def holder_timeout_s(self) -> float | None:
        """Return how long a live holder may take to answer. None if no probe was answered yet, as behind a filter."""
        delays = sorted(self._delays)
        return 2 * delays[len(delays) // 2] + REPLY_MARGIN_S if delays else None

    def is_vacant(self, address: str, since_s: float) -> bool:
        """Return whether no host has answered for the address, or announced it, since then."""
        return address in self._addresses and self._addresses[address].heard_s < since_s

    def is_free(self, address: str, now: float) -> bool:
        """Return whether the address has been probed, and only gateways have answered."""
        state = self._addresses.get(address)
        return state is not None and now - state.first_probe_s >= REPLY_TIMEOUT_S and not state.replies

    def foreign_owner(self, address: str) -> str:
        """Return the MAC of another device that is known to use the address, or ""."""
        replies = self._addresses[address].replies.items() if address in self._addresses else ()
        return min((mac for mac, (first_s, last_s) in replies if last_s - first_s >= CONFIRM_S), default="")
