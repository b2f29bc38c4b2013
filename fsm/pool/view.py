"""The snapshot of observations from which a pool's next event is derived."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf

from fsm.health.edges import dead_edges
from fsm.health.gateway import GatewayView, Liveness
from fsm.pool.affinity import Affinity
from fsm.pool.desired import egress_epoch
from fsm.pool.placement import UNTRACKED, Failback, Placement
from fsm.records import EdgeGatewaySpec, EdgePool, EdgePoolReport, NodePoolReport, PoolRecord, PoolSpec
from fsm.shards import shard_index
from fsm.types import Heartbeat

MAX_WITHDRAWAL_WAITS = 2
"""How many deadlines (30 s, then 60 s) a deletion waits for gateways that still announce the pool."""


@dataclass(frozen=True, slots=True)
class PoolView:
    """A pool's spec and observations at `now_s` on the leader's clock. `spec` is None if the pool was deleted."""

    now_s: float
    spec: PoolSpec | None
    group: EdgeGatewaySpec | None
    gateways: Mapping[str, GatewayView] = field(default_factory=dict)
    edges: Mapping[str, Liveness] = field(default_factory=dict)
    edge_reports: Mapping[str, EdgePoolReport] = field(default_factory=dict)
    node_reports: Mapping[str, NodePoolReport] = field(default_factory=dict)
    commands: Mapping[str, tuple[EdgePool, int]] = field(default_factory=dict)
    """Each edge's current command for the pool, with its etcd revision."""
    ready_since_s: Mapping[str, float] = field(default_factory=dict)
    reachable_since_s: Mapping[str, float] = field(default_factory=dict)
    """When each gateway started answering probes after it was last down."""
    control_plane_degraded: bool = False
    """Most agents look stale at once, or the leader's own writes fail, so a stale heartbeat is not evidence."""
    intent_missing: bool = False
    """The pool was accepted earlier but is missing from the leader's current manifests."""
    contested: bool = False
    """An edge still has a command for another pool with an overlapping prefix, which must be released first."""
    grace_s: float = 0.0
    """The time by which deadlines are extended, because many pools are in transition at once."""
    affinity: Affinity | None = None
    affinity_ready_s: float = 0.0
    """For how long `affinity.gateway` has been ready for the pool, if the pool is elsewhere."""
    siblings: tuple[PoolRecord, ...] = ()
    """The other shards of an active-active pool."""
    departing: tuple[PoolRecord, ...] = ()
    """Those that a lower `spread` has just ended. This one gets some of their clients."""
    in_contact_s: float = inf
    """With independent edges: for how long the leader has heard some gateway without a break."""
    placement: Placement = UNTRACKED
    """`gateways` has only those that it leaves visible."""
    failback: Mapping[str, Failback] = field(default_factory=dict)
    """By gateway, if the pool has backups."""

    # These methods are all that the state machine knows about the data plane.

    def withdrawal_phases(self, record: PoolRecord) -> Mapping[str, float] | None:
        """Return the move's phase durations in ms once no live edge routes to the old owner; otherwise None."""
        reports = self._confirmed(record, lambda r: r.withdrawn)
        return None if reports is None else phase_durations(reports, "detect", "order", "withdraw")

    def install_phases(self, record: PoolRecord, owner: str | None) -> Mapping[str, float] | None:
        """Return the move's phase durations in ms once every live edge routes the pool to `owner`; otherwise None."""
        reports = self._confirmed(record, lambda r: r.installed and r.owner == owner)
        return None if reports is None else phase_durations(reports, "peer_move")

    def command_sent(self, record: PoolRecord) -> bool:
        """Return whether an edge may already route the pool to the gateway that it is moving to.

        This is always True, because the leader writes the edges' routing command as soon as it chooses that gateway.
        """
        return True

    def is_prepared(self, record: PoolRecord, gateway: str | None) -> bool:
        """Return whether `gateway` reports the pool's current epoch, with its return path and BGP export as desired."""
        report = self.node_reports.get(gateway or "")
        if report is None or not report.answers:
            return False
        if report.epoch != record.epoch and not shard_index(record.name):  # gateways know only the epoch of shard 0
            return False
        egress = egress_epoch(record, self.spec, gateway) if self.spec else 0
        return report.announcing == record.announce and report.serves in (None, egress)

    def is_announced(self, record: PoolRecord) -> bool:
        """Whether every live edge receives the owner's BGP announcement."""
        return self._confirmed(record, lambda r: self.shows_announcement(r, record.owner)) is not None

    def shows_announcement(self, report: EdgePoolReport, owner: str | None) -> bool:
        """Whether an edge receives the owner's announcement. Of several gateways' it may report only the best."""
        return owner in report.announced_by or bool(self.siblings and report.announced_by)

    def is_removed(self, record: PoolRecord) -> bool:
        """Return whether every edge has removed the deleted pool and no gateway's BGP withdrawal is still awaited."""
        edges = [self.edge_reports.get(name) for name in awaited_edges(self)]
        return bool(edges) and all(r is not None and r.removed for r in edges) and not still_announcing(record, self)

    def _confirmed(self, record: PoolRecord, check: Callable[[EdgePoolReport], bool]) -> list[EdgePoolReport] | None:
        """Return the live edges' reports on the pool if every one has its epoch and passes `check`.

        Returns None otherwise, and if no edge is live or a live edge has not reported. An edge with a higher epoch, as
        after executing a later plan, is not waited for: it will never accept this one.
        """
        live = (self.edge_reports.get(name) for name in fresh_edges(self))
        reports = [r for r in live if r is None or r.epoch <= record.epoch]
        confirmed = [r for r in reports if r is not None and r.epoch == record.epoch and check(r)]
        return confirmed if confirmed and len(confirmed) == len(reports) else None


def fresh_edges(view: PoolView) -> list[str]:
    return [name for name, liveness in view.edges.items() if liveness.heartbeat is Heartbeat.FRESH]


def awaited_edges(view: PoolView) -> list[str]:
    """Return the edges whose silence suspends deletions and deadlines."""
    dead = dead_edges(view.group, view.gateways.values())
    return [name for name in view.edges if name not in dead]


def may_split(view: PoolView) -> bool:
    """Whether the pool has several edges that fail over independently, even while there is a leader."""
    return len(view.edges) > 1 and view.spec is not None and view.spec.may_split_in(view.group)


def may_diverge(view: PoolView) -> bool:
    """Whether the pool has several edges with plans, if only for a time without a leader; see `fsm.pool.split`."""
    return len(view.edges) > 1 and view.spec is not None and view.spec.may_diverge


def all_edges_fresh(view: PoolView) -> bool:
    return bool(view.edges) and set(fresh_edges(view)).issuperset(awaited_edges(view))


def phase_durations(reports: Iterable[EdgePoolReport], *names: str) -> dict[str, float]:
    """Return the longest duration in ms that any edge reports for each named failover phase, such as `detect`."""
    times: dict[str, float] = {}
    for report in reports:
        for name in names:
            if name in report.phases_ms:
                times[name] = max(times.get(name, 0.0), report.phases_ms[name])
    return times


def still_announcing(record: PoolRecord, view: PoolView) -> tuple[str, ...]:
    """Return the gateways that still announce a deleted pool over BGP, according to an edge or their own live agent.

    The result is empty once the deletion has timed out twice; the first timeout may fire as soon as an edge reconnects.
    An announcement attracts no traffic once every edge has removed the pool, and a stuck gateway must not block the
    deletion forever.
    """
    if record.retries >= MAX_WITHDRAWAL_WAITS:
        return ()
    announcing = {gateway for report in view.edge_reports.values() for gateway in report.announced_by}
    alive = {gateway.name for gateway in view.gateways.values() if gateway.heartbeat_fresh}
    announcing |= {name for name, report in view.node_reports.items() if name in alive and report.announcing}
    return tuple(sorted(announcing))
