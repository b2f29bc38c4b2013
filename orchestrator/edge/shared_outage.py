"""Detects a fault that all gateways or those of one LAN share, such as a failed uplink or a pause of the edge. No I/O.

The gateways fail and recover at slightly different times. Without this check, pools would move to the last one to fail
or the first to recover, needlessly breaking established connections.
"""

from collections.abc import Collection, Iterable, Mapping
from math import inf, sqrt

from dataplane.probe.prober import ProbeState
from dataplane.probe.window import LOSSY_FAILING_AFTER, LOSSY_UNTIL, OUTAGE_MISSES, ProbeStats, tolerance_s
from fsm.records import GatewayObservation
from fsm.types import PROBE_UNFIT_AFTER, Probe

SIMULTANEOUS_S = 1.5
"""Gateways whose last replies are within this time and one probe interval went silent together."""
MAX_GRACE_S = 6.0
"""Once one has returned, the others get twice the outage's length, up to this: tunnels are reset every 2.5 s."""
COLD_GRACE_S = 3.5
"""The time in which every gateway resets its tunnel: the least grace after a reboot or a pause of the edge."""
HEAVY_LOSS, CHANCE = 0.1, 1e-4
"""While all paths lose this share of their probes, a silence counts only once loss explains it with this chance."""


class SharedOutage:
    """Compares the probe results of an edge's gateways to distinguish a common outage from one gateway's failure."""

    def __init__(self) -> None:
        self.undecided: frozenset[str] = frozenset()
        """Failing gateways of which it is too early to say whether they failed alone."""
        self.in_grace: frozenset[str] = frozenset()
        """Gateways that failed together and have not returned, until their grace period ends."""
        self._members: frozenset[str] = frozenset()
        self._started_s = self._grace_ends_s = self._updated_s = -inf
        self._judged: set[str] = set()
        """Failing gateways that have had their grace period, or that failed alone."""

    def update(
        self,
        results: Mapping[str, ProbeStats],
        interval_s: float,
        now: float,
        interrupted_s: Mapping[str, float] | None = None,
        congested: Collection[str] = (),
    ) -> float | None:
        """Recompute from each gateway's probe results which gateways failed together, or may have.

        `interrupted_s` is when each gateway last lost its session. That reveals a pause of the edge, which misses no
        probe because it sends none, and whose clock may have stood still too. On the `congested` paths, lost sessions
        and probes are normal. Both may also name gateways outside `results`, such as those of another LAN.

        Returns the time at which to call again even if no result changes, or None if that is not needed.
        """
        began_s, ended_s = max((result.stall_s for result in results.values()), default=(-inf, -inf))
        if ended_s > self._updated_s:
            self._grace_ends_s += ended_s - max(began_s, self._updated_s)
        self._updated_s = now
        # On a lossy path short silences are normal, and no reason to keep a pool at a dead gateway.
        conclusive = {name: r for name, r in results.items() if not r.lossy or r.missed >= OUTAGE_MISSES}
        failing = {name for name, result in conclusive.items() if result.status == "failing"}
        self._judged &= {name for name, result in results.items() if result.missed}
        if now >= self._grace_ends_s:
            self._members = frozenset()
        if not failing and not self._members:
            self.undecided = self.in_grace = frozenset()
            return None
        lost_s = {
            name: at_s
            for name, at_s in (interrupted_s or {}).items()
            if name in results and (name not in congested or at_s < results[name].stall_s[1] + COLD_GRACE_S)
        }
        self._update_grace(results, failing, lost_s, interval_s, now)

        # A gateway has failed alone once every other live one has replied after its first reply became overdue.
        live = (result for result in conclusive.values() if result.status in ("passing", "doubtful"))
        oldest_s = min(map(_last_reply_s, live), default=inf)
        others = [result for result in results.values() if result.missed < OUTAGE_MISSES]
        self.undecided = frozenset(
            name
            for name in failing
            if _lacks_witness(results[name], oldest_s, interval_s)
            or (name not in congested and _may_be_shared_loss(results[name], others))
        )
        self._judged |= {name for name in failing - self.undecided if results[name].missed >= PROBE_UNFIT_AFTER}
        if self.undecided:
            return now + interval_s / 10
        return self._grace_ends_s if self.in_grace and self._grace_ends_s != inf else None

    def _update_grace(
        self,
        results: Mapping[str, ProbeStats],
        failing: set[str],
        lost_s: Mapping[str, float],
        interval_s: float,
        now: float,
    ) -> None:
        last_reply_s = {name: _last_reply_s(result) for name, result in results.items()}
        passing = {name for name, result in results.items() if result.status == "passing"}
        if failing and len(failing) == len(results):
            self._started_s, self._grace_ends_s = max(last_reply_s.values()), inf
            earliest_s = self._started_s - SIMULTANEOUS_S - interval_s
            simultaneous = frozenset(name for name in failing if last_reply_s[name] >= earliest_s)
            self._members = simultaneous | self.in_grace if len(simultaneous | self.in_grace) > 1 else frozenset()
        elif self._members <= passing:
            self._members = frozenset()
        elif passing and self._grace_ends_s == inf:
            grace_s = COLD_GRACE_S if self._started_s == -inf else min(2 * (now - self._started_s), MAX_GRACE_S)
            self._grace_ends_s = now + grace_s
            self._judged -= self._members
            if not passing & self._members:  # another gateway's return says nothing about them
                self._members = frozenset()

        # Gateways that reply were cut off too if all of them have lost their sessions since the others fell silent.
        all_lost_s = min((lost_s.get(name, -inf) for name in results.keys() - failing), default=-inf)
        late = {
            name
            for name in failing - self._judged
            if -inf < last_reply_s[name] < all_lost_s + interval_s + (results[name].round_trip_s or 0.0)
        }
        if late and passing and now < all_lost_s + COLD_GRACE_S:
            self._members |= late
            self._judged |= late
            self._grace_ends_s = max(all_lost_s + MAX_GRACE_S, now + COLD_GRACE_S)
        self.in_grace = self._members - passing


def _last_reply_s(result: ProbeStats) -> float:
    return -inf if result.last_reply_s is None else result.last_reply_s


def _lacks_witness(silent: ProbeStats, others_replied_s: float, interval_s: float) -> bool:
    overdue_s = _last_reply_s(silent) + interval_s + tolerance_s(silent.jitter_s, interval_s)
    return silent.missed < OUTAGE_MISSES and others_replied_s < overdue_s


def _may_be_shared_loss(silent: ProbeStats, live: Collection[ProbeStats]) -> bool:
    """Whether a silence may be the onset of heavy loss on all paths, none of which need count as lossy yet.

    A path that has lost far more than the silent one did has a fault of its own.
    """
    others = [result for result in live if result is not silent]
    if not others or not all(0 < other.losses <= 3 * silent.losses + LOSSY_UNTIL for other in others):
        return False
    loss = max(silent.recent_loss, min(other.recent_loss for other in others))
    return loss >= HEAVY_LOSS and silent.missed < LOSSY_FAILING_AFTER and loss**silent.missed > CHANCE


class SiteOutages:
    """A `SharedOutage` for the site and one for each LAN, with the same interface."""

    def __init__(self) -> None:
        self._site = SharedOutage()
        self._lans: dict[frozenset[str], SharedOutage] = {}
        self.undecided = self.in_grace = frozenset[str]()

    def set_lans(self, lans: Iterable[Collection[str]]) -> None:
        """Set the gateways of each LAN. Unchanged LANs keep their history."""
        shared = (frozenset(gateways) for gateways in lans if len(gateways) > 1)
        self._lans = {gateways: self._lans.get(gateways) or SharedOutage() for gateways in shared}

    def update(
        self,
        results: Mapping[str, ProbeStats],
        interval_s: float,
        now: float,
        interrupted_s: Mapping[str, float],
        congested: Collection[str],
    ) -> float | None:
        """See `SharedOutage.update`.

        A LAN's gateways get their grace only once one of them is back. Until then a pool has nowhere to go on that LAN,
        and one that may use another must not wait.
        """
        rechecks_s = [self._site.update(results, interval_s, now, interrupted_s, congested)]
        self.undecided, self.in_grace = self._site.undecided, self._site.in_grace
        for gateways, outage in self._lans.items():
            own = {name: result for name, result in results.items() if name in gateways}
            rechecks_s.append(outage.update(own, interval_s, now, interrupted_s, congested))
            self.undecided |= outage.undecided
            if any(result.status != "failing" for result in own.values()):
                self.in_grace |= outage.in_grace
        return min((at_s for at_s in rechecks_s if at_s is not None), default=None)


LOSS_DEVIATIONS = 3.3
"""Standard deviations by which two paths' loss counts must differ. The 13 losses of a lossy path against none do."""
ASSUMED_LOSS = 0.25
"""The rate assumed for a path with any loss. Full-size probes fail before a new loss rate can be measured."""


def unproven_targets(
    gateway: str, observed: GatewayObservation, probes: Mapping[str, ProbeState], tcp_missed: Mapping[str, int]
) -> tuple[str, ...]:
    """Return the other gateways that have passed none of the probes that `gateway` fails, since it began to fail them.

    A TCP probe needs so many misses to fail that every other gateway's latest one was sent after the first of them.

    Full-size and TCP probes are sent a second or more apart, and a loss rate takes longer still. When a fault hits
    every tunnel, one gateway therefore fails while the others still have the good result from before.
    """
    large, tcp = observed.full_size == Probe.FAILING, observed.new_connections == Probe.FAILING
    if not (observed.lossy or ((large or tcp) and observed.probe != Probe.FAILING)):
        return ()
    own = probes[gateway]

    def does_better(name: str, other: ProbeState) -> bool:
        if observed.lossy:  # the other probes then fail by chance
            more, fewer = own.stats.losses, other.stats.losses
            return more - fewer >= LOSS_DEVIATIONS * sqrt(more + fewer)
        # Loss on both paths can make a probe fail on one of them, and pass on the other.
        loss = max(own.stats.recent_loss, other.stats.recent_loss) if other.stats.losses else 0.0
        if tcp and not tcp_missed[name] and loss ** tcp_missed[gateway] <= CHANCE:
            return True
        by_chance = other.stats.losses and max(loss, ASSUMED_LOSS) ** own.full_size_missed > CHANCE
        return large and not by_chance and other.full_size_passed_s >= own.full_size_lost_s

    return tuple(name for name, other in probes.items() if name != gateway and not does_better(name, other))
