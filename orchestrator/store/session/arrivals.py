"""Tracks when each daemon's heartbeats arrive, and so whether it is fresh."""

from copy import copy
from math import inf

from fsm.health.gateway import Liveness
from fsm.records import AgentRecord
from fsm.types import Heartbeat
from orchestrator.store.session.heartbeat import decode_beat
from orchestrator.tasks.idle import IDLE_HEARTBEAT_S

DaemonId = tuple[str, str]
"""A role and a name."""


class HeartbeatArrivals:
    """The arrival times of heartbeats, on the receiver's clock."""

    def __init__(self, stale_after_s: float) -> None:
        self._stale_after_s = stale_after_s
        self._last_seen_s: dict[DaemonId, float] = {}
        self._idle_until_s: dict[DaemonId, float] = {}
        """For each daemon whose last heartbeat was an idle one, when it becomes stale."""
        self._fresh_since_s: dict[DaemonId, float] = {}
        self._contact_since_s: dict[DaemonId, float] = {}
        self._last_beat_s = -inf
        """When the last heartbeat of any daemon arrived."""

    def record(self, daemon: DaemonId, value: bytes | None, now_s: float) -> None:
        """Note a heartbeat or, if `value` is None, the deletion of its key."""
        was_fresh = self._is_fresh(daemon, now_s)
        was_idle = self._idle_until_s.pop(daemon, None) is not None
        if value is None:
            self._last_seen_s.pop(daemon, None)
            self._contact_since_s.pop(daemon, None)
            return
        if self._is_cut_off(now_s):
            self._contact_since_s = dict.fromkeys(self._last_seen_s, now_s)
        self._last_beat_s = now_s
        if not was_fresh:
            self._contact_since_s[daemon] = now_s
        if was_idle or not was_fresh:
            self._fresh_since_s[daemon] = now_s
        self._last_seen_s[daemon] = now_s
        if decode_beat(value).idle:
            self._idle_until_s[daemon] = now_s + IDLE_HEARTBEAT_S + 2 * self._stale_after_s

    def end_idle(self, now_s: float) -> None:
        """Expect a heartbeat from each idle daemon, as if it had sent an ordinary one at `now_s`."""
        due_s = now_s + self._stale_after_s
        self._idle_until_s = {daemon: min(until_s, due_s) for daemon, until_s in self._idle_until_s.items()}

    def keep_contact(self, now_s: float) -> None:
        """Let a response of the etcd watch stand in for a heartbeat of this orchestrator, which is idle."""
        if not self._is_cut_off(now_s):
            self._last_beat_s = now_s

    def liveness(self, daemon: DaemonId, record: AgentRecord, now_s: float) -> Liveness:
        """Return the liveness of a registered daemon. It is expired if its heartbeat key is gone."""
        if (last_seen_s := self._last_seen_s.get(daemon)) is None:
            return Liveness(Heartbeat.EXPIRED, record=record)
        age_s = max(0.0, now_s - last_seen_s)
        state = Heartbeat.FRESH if self._is_fresh(daemon, now_s) else Heartbeat.STALE
        return Liveness(state, age_s, self._fresh_since_s.get(daemon, 0.0), record, daemon in self._idle_until_s)

    def contact_since_s(self, daemon: DaemonId, now_s: float) -> float | None:
        """Return since when a fresh daemon has been heard without a break, or None if no heartbeats arrive at all."""
        return None if self._is_cut_off(now_s) else self._contact_since_s[daemon]

    def snapshot(self) -> HeartbeatArrivals:
        clone = copy(self)
        vars(clone).update({name: copy(field) for name, field in vars(self).items()})
        return clone

    def _is_cut_off(self, now_s: float) -> bool:
        return now_s - self._last_beat_s >= self._stale_after_s

    def _is_fresh(self, daemon: DaemonId, now_s: float) -> bool:
        if daemon in self._idle_until_s:
            return now_s < self._idle_until_s[daemon]
        return now_s - self._last_seen_s.get(daemon, -inf) < self._stale_after_s
