"""Where the user wants a pool: which gateways may hold it, which are only backups, and when it returns from one.

The hold-down before that return grows while the preferred gateway keeps failing.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from fsm.health.gateway import DOWN, GatewayView
from fsm.hold_down import HoldDown
from fsm.pool.desired import NODE, AgentId
from fsm.pool.homes import NO_HOME, allowed_gateways, is_misplaced
from fsm.records import EdgeGatewaySpec, EdgePool, EdgePoolReport, NodePool, PoolRecord, PoolSpec
from fsm.records.lans import Home
from fsm.types import SETTLED, Health, NotReady


@dataclass(frozen=True, slots=True)
class Placement:
    """The default allows all gateways, and prefers none."""

    home: Home | None = NO_HOME
    excluded: frozenset[str] = frozenset()
    """The group's gateways that may not hold the pool."""
    outgoing: frozenset[str] = frozenset()
    """Those of them that still carry its traffic. They stay in the pool's view until it has left."""
    misplaced: frozenset[str] = frozenset()
    """Those of `outgoing` that are on another LAN, where they would reach the wrong hosts."""
    tiers: Mapping[str, int] = field(default_factory=dict)
    undecided: frozenset[str] = frozenset()
    """Those excluded that may yet be allowed. They are told nothing: after a loss of etcd, one may be serving."""

    def tier(self, gateway: str | None) -> int:
        """Return 0 for a gateway of the first choice. A higher tier is used only while no lower one is ready."""
        return self.tiers.get(gateway or "", 0)

    def visible[T](self, by_gateway: Mapping[str, T]) -> Mapping[str, T]:
        """Return the entries of the gateways that may hold the pool, or still do."""
        if not self.excluded:
            return by_gateway
        return {name: each for name, each in by_gateway.items() if name not in self.excluded or name in self.outgoing}

    def narrow(self, gateways: Mapping[str, GatewayView]) -> Mapping[str, GatewayView]:
        """Return the health of the visible gateways, of which the outgoing ones are not ready."""
        if not self.outgoing:
            return self.visible(gateways)
        text = "the pool may not use it"
        outgoing = {name: gateways[name].not_ready_because(NotReady.NOT_ALLOWED, text) for name in self.outgoing}
        return {**self.visible(gateways), **outgoing}


ANYWHERE = Placement()
UNTRACKED = Placement(home=None)
"""For a view whose builder knows no LANs. Its pool is treated like one that was stored without a home."""


def placement_of(
    spec: PoolSpec, group: EdgeGatewaySpec, home: Home | None, carriers: Iterable[str | None]
) -> Placement:
    """`carriers` are the gateways that have the pool's traffic. They are read only if some gateway is excluded."""
    allowed, tiers = allowed_gateways(spec, group, home), _tiers(spec, group, home)
    if len(allowed) == len(group.gateways):
        return Placement(home, tiers=tiers) if tiers or home is not NO_HOME else ANYWHERE
    excluded = frozenset(group.gateways).difference(allowed)
    outgoing = excluded.intersection(carriers)
    misplaced = frozenset(name for name in outgoing if is_misplaced(spec, group, home, name))
    undecided = () if spec.gateways else (name for name in excluded if home == NO_HOME or not group.lan_of(name))
    return Placement(home, excluded, outgoing, misplaced, tiers, frozenset(undecided) - misplaced)


def _tiers(spec: PoolSpec, group: EdgeGatewaySpec, home: Home | None) -> Mapping[str, int]:
    """The pool's own order overrides the group's backups. A spread pool's first choice has a gateway for each shard."""
    if not spec.gateways:
        # A standby that an upgrade has kept in another house comes last, unless it may be serving a shard there.
        kept = home.kept if home is not None and not home.origin and spec.spread == 1 else ()
        return dict.fromkeys(group.backups, 1) | {name: 2 for name in kept if is_misplaced(spec, group, home, name)}
    present = [name for name in spec.gateways if name in group.gateways]
    return {name: tier for tier, name in enumerate(present[spec.spread :], 1)}


def carriers_of(record: PoolRecord | None, reports: Collection[EdgePoolReport]) -> Iterator[str | None]:
    """Yield the gateways that clients may use, including one whose replies the edges accept after a planned move."""
    yield from (report.owner for report in reports if not report.removed)
    if record is not None:
        yield from (record.owner, record.target)
        is_finishing = any(each.gateway == record.previous for each in record.finishing)
        if record.state not in SETTLED or (not is_finishing and any(report.lingering for report in reports)):
            yield record.previous


def restrict_desired(
    desired: Mapping[AgentId, EdgePool | NodePool], placement: Placement, former: Collection[str] = ()
) -> Mapping[AgentId, EdgePool | NodePool]:
    """Return a pool's desired state in which no excluded gateway checks or forwards to a host, unless it is outgoing.

    Such a gateway keeps the bare pool. If it were off when the key is deleted, it would keep its old settings. A
    `former` owner keeps everything, because a gateway deletes the connections of a forward that it loses.
    """
    if not placement.excluded:
        return desired
    restricted = dict(desired)
    for name in placement.excluded.difference(placement.outgoing - placement.misplaced, former):
        pool = restricted.pop((NODE, name), None)
        if isinstance(pool, NodePool) and name not in placement.undecided:
            bare = NodePool(pool.prefixes, pool.announce, pool.epoch, pool.locator, pool.turn, pool.serves)
            restricted[NODE, name] = bare
    return restricted


DELAY_FACTORS = (1, 1, 4, 10)
"""The hold-down as a multiple of `failbackDelaySeconds`, by the number of recent failures."""
FORGET_FACTOR = 20
"""A gateway's failures are forgotten once it has worked for this multiple."""


class Failback(NamedTuple):
    """How long a gateway must have worked before a pool returns to it, and whether it has."""

    delay_s: int
    is_due: bool


@dataclass
class FailureHistory:
    """Counts the recent failures of one pool's gateways. Maintenance is no failure, nor is a single lost probe."""

    _counts: dict[str, int] = field(default_factory=dict)
    _failed: set[str] = field(default_factory=set)

    def update(
        self, gateways: Mapping[str, GatewayView], usable: HoldDown[str], base_s: int, now_s: float
    ) -> dict[str, Failback]:
        """Return each gateway's hold-down. `usable` says since when each has been usable for the pool."""
        self._failed.difference_update(usable)
        for name in usable.lasted(FORGET_FACTOR * base_s, now_s):
            self._counts.pop(name, None)
        found = {}
        for name, view in gateways.items():
            has_failed = view.health in (*DOWN, Health.IMPAIRED) and not (view.drained or view.leaving)
            if has_failed and name not in self._failed:
                self._failed.add(name)
                self._counts[name] = min(self._counts.get(name, 0) + 1, len(DELAY_FACTORS) - 1)
            delay_s = base_s * DELAY_FACTORS[self._counts.get(name, 0)]
            found[name] = Failback(delay_s, name in usable and now_s - usable[name] >= delay_s)
        return found
