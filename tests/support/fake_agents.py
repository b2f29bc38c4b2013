"""Fake agents: how gateways and edges respond to commands, and what edges observe of gateways.

They have no store and no clock. The caller delivers their commands and collects their reports: directly from the
core's own effects (`tests/support/fsm/world.py`), through a store in memory (`tests/support/leader/model.py`), or
through etcd (`tests/support/daemons/fake_agents.py`). An edge uses the real fence and plan rules, with a trivial
kernel.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from fsm.fence import FenceState, Refusal, accept_all, execute_plans, remove_pools
from fsm.records import EdgePool, EdgePoolReport, GatewayObservation, NodePool, NodePoolReport
from fsm.records.finishing import FormerOwner, Remaining
from fsm.shards import pool_name
from fsm.types import PROBE_UNFIT_AFTER
from orchestrator.edge.orphans import _has_ended
from orchestrator.edge.plans import due_plans, next_plans

SETTLE_S = 2.5
"""Fifty answered probes, 50 ms apart."""
UNREACHABLE = GatewayObservation("down", "failing", PROBE_UNFIT_AFTER)


@dataclass
class FakeGateway:
    """A gateway's faults, and the state that its agent has applied."""

    name: str
    powered: bool = True
    bird: bool = True
    path: bool = True
    passes_large_packets: bool = True
    """Large packets pass."""
    lossy: bool = False
    """A third of the packets is lost: its session does not stay, its probes are answered now and then."""
    agent: bool = True
    applies_commands: bool = True
    """Whether its agent applies commands. If not, it only stays alive."""
    leaving: bool = False
    healthy_since_s: float = 0.0
    ipv6: bool = True
    """IPv6 passes if IPv4 does."""
    service: str = "passing"
    """The result of every health check that it runs."""
    commands: dict[str, NodePool] = field(default_factory=dict)
    """The applied command of each pool."""
    announcing: set[str] = field(default_factory=set)
    """The pools that it announces to the edges."""

    @property
    def alive(self) -> bool:
        return self.powered and self.agent

    @property
    def passes(self) -> bool:
        return self.powered and self.path

    def apply(self, commands: Mapping[str, NodePool]) -> None:
        """Apply the complete set of commands."""
        for pool in {*self.commands, *commands}:
            self.apply_pool(pool, commands.get(pool))

    def apply_pool(self, pool: str, command: NodePool | None) -> None:
        """Apply one pool's command. None removes the pool."""
        if command is None:
            self.commands.pop(pool, None)
        else:
            self.commands[pool] = command
        (self.announcing.add if command is not None and command.announce else self.announcing.discard)(pool)

    def pool_report(self, pool: str) -> NodePoolReport | None:
        command = self.commands.get(pool)
        if command is None:
            return None
        service = self.service if command.health_check else "unknown"
        return NodePoolReport(command.epoch, command.announce, True, serves=command.serves, service=service)

    def die(self) -> None:
        """Cut the power, which loses the announcement file on tmpfs."""
        self.powered, self.commands, self.announcing = False, {}, set()

    def observation(self, now_s: float) -> GatewayObservation:
        """This gateway as observed by an edge with a healthy link."""
        session = "up" if self.powered and self.bird and not self.lossy else "down"
        observed = GatewayObservation(
            session=session,
            probe="passing" if self.passes else "failing",
            missed=0 if self.passes else PROBE_UNFIT_AFTER,
            settled=session == "up" and self.passes and now_s >= self.healthy_since_s + SETTLE_S,
            full_size="passing" if self.passes and self.passes_large_packets else "failing",
            new_connections="passing" if self.passes else "unknown",
            lossy=self.lossy and self.passes,
        )
        if self.passes and not self.ipv6:
            return GatewayObservation(session, "failing", PROBE_UNFIT_AFTER, family="IPv6", ipv4=observed)
        return observed


@dataclass
class Kept:
    """A former owner's connections at an edge."""

    former: FormerOwner
    since_s: float
    connections: int
    ended: int = 0


@dataclass
class FakeEdge:
    """An edge with the real fence. `routes` is its kernel: the gateway that each pool is sent to."""

    name: str
    moves_in_one_step: bool = True
    """It withdraws and installs in one go."""
    stuck: bool = False
    """If true, the agent runs and reports, but the kernel rejects its changes."""
    failed: set[str] = field(default_factory=set)
    """The pools whose last route change the kernel rejected."""
    foreign_prefixes: set[str] = field(default_factory=set)
    """Prefixes for which the kernel has somebody else's route: nothing can be confirmed for them."""
    first_revision: int = 0
    """The store revision at which the edge registered without state. It ignores older commands."""
    cut_off: set[str] = field(default_factory=set)
    """Gateways to which its own link is cut; others may reach them."""
    healed_s: dict[str, float] = field(default_factory=dict)
    fence: FenceState = field(default_factory=FenceState)
    routes: dict[str, str | None] = field(default_factory=dict)
    executed: list[int] = field(default_factory=list)
    """The epochs of the executed plans."""
    refused: dict[str, Refusal] = field(default_factory=dict)
    """The pools whose newest command the fence rejected."""
    refusals: list[Refusal] = field(default_factory=list)
    """All refusals, without duplicates."""
    outage_began_s: dict[str, float] = field(default_factory=dict)
    """When each pool left an unresponsive gateway. The entry remains until the new owner responds."""
    outage_ms: dict[str, float | None] = field(default_factory=dict)
    connections: dict[str, int] = field(default_factory=dict)
    """By pool, the open connections through its owner. None of them is portable."""
    kept: dict[tuple[str, str], Kept] = field(default_factory=dict)
    """By pool and former owner."""
    resets: int = 0

    def observe(self, gateways: Iterable[FakeGateway], now_s: float) -> dict[str, GatewayObservation]:
        """Observe these gateways through this edge's links."""
        return {gateway.name: self.observation(gateway, now_s) for gateway in gateways}

    def observation(self, gateway: FakeGateway, now_s: float) -> GatewayObservation:
        if gateway.name in self.cut_off:
            return UNREACHABLE
        observed = gateway.observation(now_s)
        return replace(observed, settled=observed.settled and now_s >= self.healed_s.get(gateway.name, 0.0) + SETTLE_S)

    # ---- commands --------------------------------------------------------------------------------------------------

    def apply(
        self, commands: Mapping[str, tuple[EdgePool, int]], observed: Mapping[str, GatewayObservation], now_s: float
    ) -> list[str]:
        """Apply these commands, each with its store revision, and return the pools that were acted on."""
        applicable = {p: order for p, order in commands.items() if self.fence.floor or order[1] > self.first_revision}
        self.fence, refused = accept_all(self.fence, [(pool, *order) for pool, order in applicable.items()])
        for pool in applicable:
            refusal = refused.get(pool)
            if refusal is None or (refusal.stale and self.fence.pools[pool].executed):
                self.refused.pop(pool, None)
                self._switch_route(pool, observed, now_s)
            elif self.refused.get(pool) != refusal:
                self.refused[pool] = refusal
                self.refusals.append(refusal)
        return [pool for pool in applicable if pool not in self.refused]

    def execute_plans(self, observed: Mapping[str, GatewayObservation], now_s: float) -> list[str]:
        """Execute plans in order for as long as an owner is dead and a target responds."""
        self.end_overdue(observed, now_s)
        acted: list[str] = []
        while due := due_plans(self.fence.pools, observed):
            self.fence, reasons = execute_plans(self.fence, due, observed)
            assert not reasons, reasons
            self.executed += due.values()
            for pool in due:
                self._switch_route(pool, observed, now_s)
            acted += due
        return acted

    def drop(self, commanded: Iterable[str]) -> None:
        """Forget removed pools that are no longer in the desired state."""
        ended = (pool for pool, accepted in self.fence.pools.items() if _has_ended(pool, accepted.command))
        gone = [pool for pool in ended if pool not in set(commanded)]
        self.fence = remove_pools(self.fence, *gone)

    def _switch_route(self, pool: str, observed: Mapping[str, GatewayObservation], now_s: float) -> None:
        """Route the pool as the fence last accepted. Leaving an unresponsive gateway counts as an outage."""
        if self.stuck:
            self.failed.add(pool)
            return
        self.failed.discard(pool)
        accepted, before = self.fence.pools[pool], self.routes.get(pool)
        owner = accepted.command.owner
        self._hand_over(pool, accepted.command, before, now_s)
        if before not in (None, owner):
            if pool not in self.outage_began_s and observed.get(before or "", UNREACHABLE).probe == "passing":
                self.outage_ms[pool] = 0.0
            else:
                self.outage_ms[pool] = None
                self.outage_began_s.setdefault(pool, now_s)
            if not (self.moves_in_one_step or accepted.executed or accepted.command.planned):
                owner = None
        self.routes[pool] = owner

    def _hand_over(self, pool: str, command: EdgePool, before: str | None, now_s: float) -> None:
        """Leave the open connections with `before` if the command names it, and reset those that lose their gateway."""
        named = {each.gateway: each for each in command.former if each.gateway != command.owner}
        left = self.connections.pop(pool, 0) if before != command.owner else 0
        for key in [key for key in self.kept if key[0] == pool and key[1] not in named]:
            dropped = self.kept.pop(key).connections
            if key[1] == command.owner:
                self.connections[pool] = self.connections.get(pool, 0) + dropped
            else:
                self.resets += dropped
        for name, former in named.items():
            kept = self.kept.setdefault((pool, name), Kept(former, now_s, 0))
            kept.former = former
            if name == before:
                kept.connections, left = kept.connections + left, 0
        self.resets += left

    def end_overdue(self, observed: Mapping[str, GatewayObservation], now_s: float) -> None:
        """Reset the connections of the former owners that are dead or past their limit."""
        for (_, name), kept in self.kept.items():
            seen = observed.get(name, UNREACHABLE)
            if now_s - kept.since_s >= kept.former.limit_s or (seen.session, seen.probe) == ("down", "failing"):
                self.resets += kept.connections
                kept.connections, kept.ended = 0, kept.ended + kept.connections

    def end_outages(self, observed: Mapping[str, GatewayObservation], now_s: float) -> None:
        """End the outages of pools whose owner responds, and record their duration."""
        for pool, left_s in list(self.outage_began_s.items()):
            if observed.get(self.routes[pool] or "", UNREACHABLE).probe == "passing":
                self.outage_ms[pool] = round((now_s - left_s) * 1000, 1)
                del self.outage_began_s[pool]

    # ---- reports ---------------------------------------------------------------------------------------------------

    def pool_report(
        self, pool: str, gateways: Iterable[FakeGateway], observed: Mapping[str, GatewayObservation]
    ) -> EdgePoolReport | None:
        """The report for a pool, or None if the pool is unknown."""
        accepted, refused = self.fence.pools.get(pool), self.refused.get(pool)
        needs_above = refused.above if refused else 0
        if accepted is None:
            return EdgePoolReport(0, None, needs_above=needs_above) if needs_above else None
        command, owner, done = accepted.command, self.routes.get(pool), pool not in self.failed
        own = not accepted.outbid and self.foreign_prefixes.isdisjoint(command.prefixes)
        return EdgePoolReport(
            epoch=command.epoch,
            owner=command.owner,
            withdrawn=done,
            installed=done and own and command.owner is not None and owner == command.owner,
            removed=done and command.deleted,
            needs_above=max(accepted.outbid, needs_above),
            announced_by=tuple(
                g.name for g in gateways if pool_name(pool) in g.announcing and observed[g.name].session == "up"
            ),
            executed_plan=command.epoch if accepted.executed else None,
            armed_plan=next((plan.epoch for plan in next_plans(command)), None),
            carried_out=accepted.carried_out,
            left=accepted.left,
            outage_estimate_ms=self.outage_ms.get(pool),
            revision=accepted.mod_revision,
            phases_ms={"detect": 1.0} if accepted.executed else {},
            error="the kernel refuses" if not done else "",
            remaining=tuple(
                Remaining(each.gateway, kept.former.epoch, kept.connections, kept.ended)
                for each in command.former
                if (kept := self.kept.get((pool, each.gateway)))
            ),
        )
