"""Agents of paper: what gateways and edges answer to their orders, and what edges see of gateways.

They know no store and no clock. Whoever drives them brings orders and takes reports to where they belong: from the
core's own effects (`tests/fsm/world.py`), through a store in memory (`tests/leader/model.py`), or through etcd
(`tests/wiring/crowd.py`). An edge has the real fence and carries out plans by the real rules; its kernel is one line.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from fsm.fence import FenceState, Refusal, accept_all, execute_all, forget
from fsm.records import EdgePool, EdgePoolReport, GatewayWitness, NodePool, NodePoolReport
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.agents.edge.plans import due_plans, next_plans

SETTLE_S = 2.5
"""Fifty answered probes, 50 ms apart."""
UNREACHED = GatewayWitness("down", "failing", PROBE_UNFIT_AFTER)


@dataclass
class PaperGateway:
    """A gateway: what works of it, and what its agent has done."""

    name: str
    powered: bool = True
    bird: bool = True
    path: bool = True
    large: bool = True
    """Large packets pass."""
    lossy: bool = False
    """A third of the packets is lost: its session does not stay, its probes are answered now and then."""
    agent: bool = True
    obedient: bool = True
    """Its agent does what it is told; if not, it only lives."""
    leaving: bool = False
    good_since_s: float = 0.0
    ipv6: bool = True
    """IPv6 passes if IPv4 does."""
    service: str = "passing"
    """The result of every health check that it runs."""
    orders: dict[str, NodePool] = field(default_factory=dict)
    """What it carries out, by pool."""
    announcing: set[str] = field(default_factory=set)
    """Pools that edges hear of it."""

    @property
    def alive(self) -> bool:
        return self.powered and self.agent

    @property
    def passes(self) -> bool:
        return self.powered and self.path

    def obey(self, orders: Mapping[str, NodePool]) -> None:
        """These are all that it is told."""
        for pool in {*self.orders, *orders}:
            self.told(pool, orders.get(pool))

    def told(self, pool: str, order: NodePool | None) -> None:
        """Do this with one pool; None: nothing any more."""
        if order is None:
            self.orders.pop(pool, None)
        else:
            self.orders[pool] = order
        (self.announcing.add if order is not None and order.announce else self.announcing.discard)(pool)

    def tells(self, pool: str) -> NodePoolReport | None:
        order = self.orders.get(pool)
        if order is None:
            return None
        service = self.service if order.health_check else "unknown"
        return NodePoolReport(order.epoch, order.announce, True, serves=order.serves, service=service)

    def die(self) -> None:
        """Its power goes, and its announcement file with it: that lived on tmpfs."""
        self.powered, self.orders, self.announcing = False, {}, set()

    def witness(self, now_s: float) -> GatewayWitness:
        """What an edge sees of it whose own link is well."""
        session = "up" if self.powered and self.bird and not self.lossy else "down"
        seen = GatewayWitness(
            session=session,
            probe="passing" if self.passes else "failing",
            missed=0 if self.passes else PROBE_UNFIT_AFTER,
            settled=session == "up" and self.passes and now_s >= self.good_since_s + SETTLE_S,
            full_size="passing" if self.passes and self.large else "failing",
            new_connections="passing" if self.passes else "unknown",
            lossy=self.lossy and self.passes,
        )
        if self.passes and not self.ipv6:
            return GatewayWitness(session, "failing", PROBE_UNFIT_AFTER, family="IPv6", ipv4=seen)
        return seen


@dataclass
class PaperEdge:
    """An edge with the real fence. `routes` is its kernel: the gateway that each pool is sent to."""

    name: str
    at_once: bool = True
    """It withdraws and installs in one go."""
    stuck: bool = False
    """Its agent lives and reports, but the kernel refuses what it asks."""
    failed: set[str] = field(default_factory=set)
    """Pools for which it did so when they were last turned."""
    taken: set[str] = field(default_factory=set)
    """Prefixes for which the kernel has somebody else's route: nothing can be confirmed for them."""
    born_revision: int = 0
    """It came without a past when the store stood there: what was written before is not meant for it."""
    cut_off: set[str] = field(default_factory=set)
    """Gateways to which its own link is cut; others may reach them."""
    healed_s: dict[str, float] = field(default_factory=dict)
    fence: FenceState = field(default_factory=FenceState)
    routes: dict[str, str | None] = field(default_factory=dict)
    executed: list[int] = field(default_factory=list)
    """Numbers of the plans that it carried out."""
    refused: dict[str, Refusal] = field(default_factory=dict)
    """Pools whose newest order the fence did not let pass."""
    refusals: list[Refusal] = field(default_factory=list)
    """Each of them once."""
    left_s: dict[str, float] = field(default_factory=dict)
    """When a pool turned away from a gateway that did not answer, until the next one does."""
    outage_ms: dict[str, float | None] = field(default_factory=dict)

    def look(self, gateways: Iterable[PaperGateway], now_s: float) -> dict[str, GatewayWitness]:
        """What it sees of these gateways through its own links."""
        return {gateway.name: self.witness(gateway, now_s) for gateway in gateways}

    def witness(self, gateway: PaperGateway, now_s: float) -> GatewayWitness:
        if gateway.name in self.cut_off:
            return UNREACHED
        seen = gateway.witness(now_s)
        return replace(seen, settled=seen.settled and now_s >= self.healed_s.get(gateway.name, 0.0) + SETTLE_S)

    # ---- orders ----------------------------------------------------------------------------------------------------

    def obey(
        self, orders: Mapping[str, tuple[EdgePool, int]], seen: Mapping[str, GatewayWitness], now_s: float
    ) -> list[str]:
        """Take these orders, each with the revision that it was written at; answers the pools that it acted for."""
        meant = {p: order for p, order in orders.items() if self.fence.floor or order[1] > self.born_revision}
        self.fence, refused = accept_all(self.fence, [(pool, *order) for pool, order in meant.items()])
        for pool in meant:
            refusal = refused.get(pool)
            if refusal is None or (refusal.stale and self.fence.pools[pool].executed):
                self.refused.pop(pool, None)
                self._turn(pool, seen, now_s)
            elif self.refused.get(pool) != refusal:
                self.refused[pool] = refusal
                self.refusals.append(refusal)
        return [pool for pool in meant if pool not in self.refused]

    def act(self, seen: Mapping[str, GatewayWitness], now_s: float) -> list[str]:
        """Carry out what plans say, one after the other, as long as an owner is dead and a target answers."""
        acted: list[str] = []
        while due := due_plans(self.fence.pools, seen):
            self.fence, reasons = execute_all(self.fence, due, seen)
            assert not reasons, reasons
            self.executed += due.values()
            for pool in due:
                self._turn(pool, seen, now_s)
            acted += due
        return acted

    def drop(self, told: Iterable[str]) -> None:
        """Forget the pools that it removed and is told of no more."""
        gone = [pool for pool, a in self.fence.pools.items() if a.command.deleted and pool not in set(told)]
        self.fence = forget(self.fence, *gone)

    def _turn(self, pool: str, seen: Mapping[str, GatewayWitness], now_s: float) -> None:
        """Make the kernel what the fence accepted last. From a gateway that does not answer there is an outage."""
        if self.stuck:
            self.failed.add(pool)
            return
        self.failed.discard(pool)
        taken, before = self.fence.pools[pool], self.routes.get(pool)
        owner = taken.command.owner
        if before not in (None, owner):
            if pool not in self.left_s and seen.get(before or "", UNREACHED).probe == "passing":
                self.outage_ms[pool] = 0.0
            else:
                self.outage_ms[pool] = None
                self.left_s.setdefault(pool, now_s)
            if not (self.at_once or taken.executed or taken.command.planned):
                owner = None
        self.routes[pool] = owner

    def answered(self, seen: Mapping[str, GatewayWitness], now_s: float) -> None:
        """Time has passed: an outage is over if the owner answers, and only now it is known how long it was."""
        for pool, left_s in list(self.left_s.items()):
            if seen.get(self.routes[pool] or "", UNREACHED).probe == "passing":
                self.outage_ms[pool] = round((now_s - left_s) * 1000, 1)
                del self.left_s[pool]

    # ---- reports ---------------------------------------------------------------------------------------------------

    def tells(
        self, pool: str, gateways: Iterable[PaperGateway], seen: Mapping[str, GatewayWitness]
    ) -> EdgePoolReport | None:
        """What it says of a pool; None of one that it knows nothing of."""
        taken, refused = self.fence.pools.get(pool), self.refused.get(pool)
        needs_above = refused.above if refused else 0
        if taken is None:
            return EdgePoolReport(0, None, needs_above=needs_above) if needs_above else None
        command, owner, done = taken.command, self.routes.get(pool), pool not in self.failed
        own = not taken.outbid and self.taken.isdisjoint(command.prefixes)
        return EdgePoolReport(
            epoch=command.epoch,
            owner=command.owner,
            withdrawn=done,
            installed=done and own and command.owner is not None and owner == command.owner,
            removed=done and command.deleted,
            needs_above=max(taken.outbid, needs_above),
            announced_by=tuple(g.name for g in gateways if pool in g.announcing and seen[g.name].session == "up"),
            executed_plan=command.epoch if taken.executed else None,
            armed_plan=next((plan.epoch for plan in next_plans(command)), None),
            carried_out=taken.carried_out,
            left=taken.left,
            outage_estimate_ms=self.outage_ms.get(pool),
            revision=taken.mod_revision,
            phases_ms={"detect": 1.0} if taken.executed else {},
            error="the kernel refuses" if not done else "",
        )
