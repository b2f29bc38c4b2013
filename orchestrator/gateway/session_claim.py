"""Decides whether this gateway may configure a pool's session addresses (floating SNAT addresses on the LAN).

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
