"""Detects an outage that affects all gateways, such as a brief failure of their shared uplink. No I/O.

The gateways fail and recover at slightly different times. Without this check, pools would move to the last one to fail
or the first to recover, needlessly breaking established connections.
"""

from collections.abc import Mapping
from math import inf

from dataplane.probe.window import OUTAGE_MISSES, ProbeStats, tolerance_s

SIMULTANEOUS_S = 0.3
"""Gateways whose last replies are within this time and one probe interval went silent together."""
MAX_GRACE_S = 6.0
"""Once one has returned, the others get twice the outage's length, up to this: tunnels are reset every 2.5 s."""
COLD_GRACE_S = 3.5
"""The grace period if no gateway has ever replied, as after a reboot of the edge."""


class SharedOutage:
    """Compares the probe results of an edge's gateways to distinguish a common outage from one gateway's failure."""

    def __init__(self) -> None:
        self.undecided: frozenset[str] = frozenset()
        """Failing gateways of which it is too early to say whether they failed alone."""
        self.in_grace: frozenset[str] = frozenset()
        """Gateways that failed together and have not returned, until their grace period ends."""
        self._members: frozenset[str] = frozenset()
        self._started_s = self._grace_ends_s = -inf

    def update(self, results: Mapping[str, ProbeStats], interval_s: float, now: float) -> float | None:
        """Recompute from each gateway's probe results which gateways failed together, or may have.

        Returns the time at which to call again even if no result changes, or None if that is not needed.
        """
        # On a lossy path short silences are normal, and no reason to keep a pool at a dead gateway.
        conclusive = {name: r for name, r in results.items() if not r.lossy or r.missed >= OUTAGE_MISSES}
        failing = {name for name, result in conclusive.items() if result.status == "failing"}
        if now >= self._grace_ends_s:
            self._members = frozenset()
        if not failing and not self._members:
            self.undecided = self.in_grace = frozenset()
            return None
        last_reply_s = {name: -inf if r.last_reply_s is None else r.last_reply_s for name, r in results.items()}
        passing = {name for name, result in results.items() if result.status == "passing"}
        if failing and len(failing) == len(results):
            self._started_s, self._grace_ends_s = max(last_reply_s.values()), inf
            earliest_s = self._started_s - SIMULTANEOUS_S - interval_s
            simultaneous = frozenset(name for name in failing if last_reply_s[name] >= earliest_s)
            self._members = simultaneous if len(simultaneous) > 1 else frozenset()
        elif self._members <= passing:
            self._members = frozenset()
        elif passing and self._grace_ends_s == inf:
            grace_s = COLD_GRACE_S if self._started_s == -inf else min(2 * (now - self._started_s), MAX_GRACE_S)
            self._grace_ends_s = now + grace_s
            if not passing & self._members:  # another gateway's return says nothing about them
                self._members = frozenset()
        self.in_grace = self._members - passing

        # A gateway has failed alone once every other live one has replied after its first reply became overdue.
        live = (name for name, result in conclusive.items() if result.status in ("passing", "doubtful"))
        oldest_s = min((last_reply_s[name] for name in live), default=inf)
        self.undecided = frozenset(
            name
            for name in failing
            if results[name].missed < OUTAGE_MISSES
            and oldest_s < last_reply_s[name] + interval_s + tolerance_s(results[name].jitter_s, interval_s)
        )
        if self.undecided:
            return now + interval_s / 10
        return self._grace_ends_s if self.in_grace and self._grace_ends_s != inf else None
