"""Decides whether this gateway may configure a pool's session addresses, and finds those that another device uses.

A session address is a floating SNAT address on the LAN.

The edge sends notices that say whether it routes the pool to this gateway. While they arrive they decide, because the
addresses belong where the traffic goes. Otherwise the last notice or the leader's assignment decides, whichever has the
higher epoch. Either may be out of date, so a gateway gives up the addresses (is fenced) when it has lost all edges or
sees another host announce one.

Independent edges may disagree, and a gateway cannot tell a dead edge from one that only it has lost. One edge's word
therefore counts only while no other host announces the addresses. Taking them from such a host needs the word of all
edges, or a new assignment by the leader. A dead holder need not be waited for: right after an edge's word the gateway
asks the LAN, since an edge without clients finds that holder dead only by its regular probes.

A former owner keeps the addresses while the pool is on another LAN, for the connections that it still has. It yields
to any host that announces them, and so must not announce them itself.

No I/O; times are seconds on one clock.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

NOTICE_VALID_S = 1.0
HOLD_DOWN_S = 2.5
"""How long a fence lasts without new confirmation: time for two of another holder's periodic announcements."""
HANDOVER_GRACE_S = 0.5
"""This soon after a handover, an announcement is the previous holder's last one and no sign of a takeover."""


class _Vote(NamedTuple):
    epoch: int
    owner: bool
    at_s: float


@dataclass(slots=True)
class Claim:
    """Decides from the leader's and the edge's messages whether this gateway holds a pool's session addresses.

    An epoch of -1 means that nothing has arrived from that sender since the agent started.
    """

    assigned: bool = False
    """By the leader. Until it has spoken: whether the addresses were on the interface when the agent started."""
    assigned_epoch: int = -1
    routed: bool = False
    """By the edge."""
    routed_epoch: int = -1
    notice_s: float = -inf
    granted_s: float = -inf
    """When either source last changed in this gateway's favour."""
    fenced_s: float = -inf
    votes: dict[str, _Vote] = field(default_factory=dict)
    """The last notice of each independent edge."""
    favoured_s: float = -inf
    """When one of them last changed in this gateway's favour."""
    confirmed_s: float = -inf
    """When all of them or the leader last gave the pool to this gateway, or its addresses were found vacant."""
    contested_s: float = -inf
    """Since then, the last time that another host may have had the addresses."""
    as_former: bool = False
    """The leader's `NodePool.holds_as_former`."""

    def assign(self, epoch: int, owner: bool, now: float) -> None:
        """Record whether the leader has made this gateway the pool's owner in `epoch`."""
        if owner and not self.assigned and self.assigned_epoch >= 0:
            self.granted_s = now
            self._confirm(now)
        elif owner and not self.assigned and not self._has_fresh_notice(now):
            self.fenced_s = now  # after a boot: the edge may have moved the pool with no leader to record it
        self.assigned, self.assigned_epoch = owner, epoch

    def adopt(self) -> None:
        """Record that the previous agent process left the pool's session addresses on the LAN interface."""
        self.assigned |= self.assigned_epoch < 0
        self.fenced_s = -inf

    def on_notice(self, epoch: int, owner: bool, now: float) -> None:
        """Record whether the edge routes the pool here, unless a higher `epoch` arrived within NOTICE_VALID_S."""
        self.votes.clear()
        if epoch >= self.routed_epoch or not self._has_fresh_notice(now):
            self._route(epoch, owner, now)

    def on_vote(self, edge: str, edges: int, epoch: int, owner: bool, now: float) -> None:
        """Record the notice of one of several `edges`. An edge that lags behind the leader has no say."""
        if not self.votes and not self.owns(now):
            self.contested_s = now  # it has not listened to the LAN yet
        self.votes = {name: vote for name, vote in self.votes.items() if now - vote.at_s < NOTICE_VALID_S}
        previous = self.votes.get(edge)
        if previous is None or epoch >= previous.epoch:
            self.votes[edge] = _Vote(epoch, owner, now)
            if owner and not (previous.owner if previous else self.routed):
                self.favoured_s = now
        current = [vote for vote in self.votes.values() if vote.epoch >= self.assigned_epoch]
        in_favour = [vote for vote in current if vote.owner]
        if len(in_favour) >= edges:
            self._confirm(now)
        if current:
            self._route(max(vote.epoch for vote in in_favour or current), bool(in_favour), now)

    def awaits_vacancy(self, now: float) -> bool:
        """Return whether an edge has just named this gateway, and only another holder stands in its way.

        Later it does not ask again: each question that a live holder misses would take the addresses from it.
        """
        return self.routed and self._is_contested(now) and now - self.favoured_s < HANDOVER_GRACE_S

    def on_vacancy(self, now: float) -> None:
        """Record that no host on the LAN answers for the addresses."""
        if self.awaits_vacancy(now):
            self._confirm(now)

    def _is_contested(self, now: float) -> bool:
        return bool(self.votes) and now - self.contested_s < HOLD_DOWN_S

    def _confirm(self, now: float) -> None:
        self.confirmed_s, self.contested_s = now, -inf

    def _route(self, epoch: int, owner: bool, now: float) -> None:
        if owner and not self.routed:
            self.granted_s = now
        self.routed, self.routed_epoch, self.notice_s = owner, epoch, now

    def on_conflict(self, now: float) -> None:
        """Give up the pool's session addresses for now, because another LAN host announced one of them.

        Announcements within HANDOVER_GRACE_S of gaining the pool are ignored, since they come from the previous owner.
        """
        if now - self.granted_s > HANDOVER_GRACE_S:
            self.fenced_s = now
        if now - self.confirmed_s > HANDOVER_GRACE_S:
            self.contested_s = now

    def isolate(self, now: float) -> None:
        """Give up the pool's session addresses for now, because no tunnel of this gateway receives traffic.

        Silent tunnels are detected with a delay, so this does nothing if a message has recently arrived from the edge.
        """
        if not self._has_fresh_notice(now):
            self.fenced_s = now

    def holds(self, now: float) -> bool:
        """Return whether the pool's session addresses should be configured on this gateway at time `now`."""
        return self.owns(now) or (self.as_former and now - self.fenced_s > HOLD_DOWN_S)

    def owns(self, now: float) -> bool:
        """Return whether this gateway holds them as the pool's owner, and so announces them."""
        if self.fenced_s >= max(self.notice_s, self.granted_s, now - HOLD_DOWN_S):
            return False
        if self._is_contested(now):
            return False
        by_edge = self._has_fresh_notice(now) or self.routed_epoch >= max(self.assigned_epoch, 0)
        return self.routed if by_edge else self.assigned

    def _has_fresh_notice(self, now: float) -> bool:
        return now - self.notice_s < NOTICE_VALID_S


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
    """Finds session addresses that another device on the LAN uses, or none, from the answers to ARP and NDP probes.

    Schedules the probes, and evaluates the answers.

    A gateway that holds one answers too. It is recognised by its announcements, or by the MAC that answers for its LAN
    address: a hung agent does not keep announcing. Times are seconds on one clock.
    """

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
