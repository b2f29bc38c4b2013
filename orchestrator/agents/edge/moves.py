"""Reroutes pools between gateways in batches, since all pools of a failed gateway move at once.

For a whole batch, the old gateways' AllowedIPs are revoked, the routes replaced and the result verified in the kernel.
A failed batch is split and retried, so that one failing pool does not block the others.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from dataplane.errors import DataplaneError, KernelTimeout
from dataplane.probe.prober import ProbeState
from fsm.fence import Accepted
from fsm.ports import Clock
from fsm.records import EdgePool
from orchestrator.agents.edge import state as edge_state
from orchestrator.agents.edge.pool import PoolAtEdge
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.edge.steering import Steering
from orchestrator.agents.edge.tunnels import Tunnels
from orchestrator.agents.problems import brief

LONGEST_TRIP_S = 2.0

FellAt = Callable[[str], float | None]


@dataclass(frozen=True, slots=True)
class Order:
    """A pool's routing command that the edge has accepted and must apply. `before` is the command that it replaces."""

    pool: str
    command: EdgePool
    before: EdgePool | None = None


def orders_between(before: Mapping[str, Accepted], now: Mapping[str, Accepted], passed: Sequence[str]) -> list[Order]:
    """Return an `Order` for each pool in `passed` and for each other pool that lost prefixes to one of them.

    `passed` names the pools with a newly accepted command. `before` and `now` hold all pools' old and new commands.
    """
    commanded = set(passed)
    losing = (pool for pool, entry in before.items() if pool not in commanded and now[pool] is not entry)
    old = {pool: entry.command for pool, entry in before.items()}
    return [Order(pool, now[pool].command, old.get(pool)) for pool in (*passed, *losing)]


class Moves:
    """Reroutes pools between gateways on an edge, and tracks the result and timing of each move.

    Callers must hold `turn`, the lock for kernel changes. After a planned move, a timer takes that lock to revoke the
    old gateway's AllowedIPs.
    """

    def __init__(
        self,
        *,
        steering: Steering,
        tunnels: Tunnels,
        clock: Clock,
        turn: asyncio.Lock,
        state: Callable[[], EdgeState],
        spawn: Callable[[Coroutine[None, None, None], str], object],
        on_parked: Callable[[Collection[str], bool], None],
    ) -> None:
        """Start tracking every pool for which the edge has accepted a routing command.

        `spawn` starts a background task. After a planned move, the old gateway may briefly keep sending replies. When
        that time ends, `on_parked` receives the pools and whether revoking that gateway's AllowedIPs succeeded.
        """
        self._steering, self._tunnels, self._clock, self._lock = steering, tunnels, clock, turn
        self._state, self._spawn, self._on_parked = state, spawn, on_parked
        self.pools: dict[str, PoolAtEdge] = {name: PoolAtEdge() for name in state().fence.pools}
        self.lingering: dict[str, EdgePool] = {}
        """Planned moves that are draining: the old gateway may still send replies."""
        self._round_trip_s = 0.0
        """The longest RTT to any gateway when the last move began."""
        self._in_outage: set[str] = set()
        """Moved pools whose outage has not ended yet. An index, to avoid scanning all pools."""

    def at(self, pool: str) -> PoolAtEdge:
        """Return a pool's runtime state, creating it if needed."""
        return self.pools.setdefault(pool, PoolAtEdge())

    def forget(self, pool: str) -> None:
        self.pools.pop(pool, None)
        self.lingering.pop(pool, None)

    def depart(
        self, orders: Iterable[Order], now: float, probes: Mapping[str, ProbeState | None], fell_s: FellAt
    ) -> None:
        """Prepare pools for a move: discard their cached kernel state and start timing their outage.

        `probes` and `fell_s` give each gateway's probe state and the time its session went down.
        """
        self._round_trip_s = max((p.judgement.round_trip_s or 0.0 for p in probes.values() if p), default=0.0)
        for order in orders:
            entry = self.at(order.pool)
            if order.before != order.command and not self._in_force(order):
                entry.sight = None
            old_owner = order.before.owner if order.before else None
            if order.before is not None and old_owner != order.command.owner:
                entry.leave(probes.get(old_owner or ""), fell_s(old_owner or ""), now)

    def _in_force(self, order: Order) -> bool:
        """Whether a command changes only the epoch or plans of a pool that the kernel was last seen to route rightly.

        A mass failover is followed by two such commands per pool. `audit` notices if the kernel has drifted since.
        """
        new, old, entry = order.command, order.before, self.at(order.pool)
        if old is None or old == new or (old.owner, old.prefixes) != (new.owner, new.prefixes) or entry.error:
            return False
        return entry.sight is not None and entry.sight.installed and entry.sight.accepts_from == {new.owner}

    def arrive(self, pools: Iterable[str], at_s: float | None = None) -> None:
        """Record when the kernel began routing `pools` to their new gateways: at `at_s`, or else now."""
        now = self._clock.now() if at_s is None else at_s
        for pool in pools:
            entry = self.at(pool)
            entry.moved(now)
            if entry.unanswered:
                self._in_outage.add(pool)

    def settle_outages(self, probes: Callable[[], Mapping[str, ProbeState | None]]) -> list[str]:
        """End the outage of each moved pool whose new gateway has replied to a probe, and return those pools.

        The result is accurate to one probe interval.
        """
        if not self._in_outage:
            return []
        results, commands = probes(), edge_state.commands(self._state())
        pending = {pool: self.at(pool) for pool in self._in_outage if pool in commands}
        recovered = [
            pool for pool, entry in pending.items() if entry.settle_outage(results.get(commands[pool].owner or ""))
        ]
        self._in_outage = {pool for pool, entry in pending.items() if entry.unanswered}
        return recovered

    async def carry_out(self, orders: Sequence[Order]) -> set[str]:
        """Apply pool commands to routes and AllowedIPs, read the result back, and return the pools to retry."""
        failed: set[str] = set()
        routable: list[Order] = []
        for order in orders:
            self.lingering.pop(order.pool, None)
            owner = order.command.owner
            if owner is not None and owner not in self._tunnels.lanes:
                self.at(order.pool).error = f"no tunnel to {owner}"
                failed.add(order.pool)
            elif not self._in_force(order):
                routable.append(order)
        return failed | await self._apply_batch(routable)

    async def confirm(self, orders: Sequence[Order], phases: Mapping[str, float]) -> list[Order]:
        """Read back a failover that `Steering.fail_over` has applied, and return the commands that are not in force."""
        try:
            read_backs = await self._steering.look([(order.command, phases) for order in orders], self._tunnels.lanes)
        except DataplaneError:
            return list(orders)
        for order, read_back in zip(orders, read_backs, strict=True):
            if read_back.installed:
                self.lingering.pop(order.pool, None)
                entry = self.at(order.pool)
                entry.sight, entry.error, entry.removed = read_back, "", False
        return [order for order, read_back in zip(orders, read_backs, strict=True) if not read_back.installed]

    async def _apply_batch(self, orders: Sequence[Order]) -> set[str]:
        if not orders:
            return set()
        try:
            await self._attempt(orders)
            return set()
        except Exception as error:  # noqa: BLE001 - one pool's failure must not affect the others
            groups = self._split(orders, error)
            if len(groups) < 2:
                for order in orders:
                    self.at(order.pool).error = brief(error)
                return {order.pool for order in orders}
        failed: set[str] = set()
        for group in groups:
            failed |= await self._apply_batch(group)
        return failed

    def _split(self, orders: Sequence[Order], error: Exception) -> list[list[Order]]:
        """Split a failed batch of pool commands into smaller batches to retry, normally its two halves.

        After a timeout, pools that use the same tunnels stay together, so that each group times out only once.
        """
        if not isinstance(error, KernelTimeout):
            half = len(orders) // 2
            return [list(part) for part in (orders[:half], orders[half:]) if part]
        groups: dict[frozenset[str], list[Order]] = {}
        for order in orders:
            groups.setdefault(self._steering.touched(order.command, self._tunnels.lanes), []).append(order)
        return list(groups.values())

    async def _attempt(self, orders: Sequence[Order]) -> None:
        state, lanes = self._state(), self._tunnels.lanes
        gone = {p for order in orders if order.before for p in order.before.prefixes if p not in order.command.prefixes}
        if gone:
            gone -= {prefix for command in edge_state.commands(state).values() for prefix in command.prefixes}
        read_backs = await self._steering.carry_out([order.command for order in orders], gone, lanes, state.base.mtu)
        for order, read_back in zip(orders, read_backs, strict=True):
            entry = self.at(order.pool)
            entry.sight, entry.error, entry.removed = read_back, "", order.command.deleted
        planned = {order.pool: order.command for order in orders if order.command.planned and order.command.owner}
        if planned:
            self.lingering |= planned
            self._spawn(self._linger(planned), f"linger of {len(planned)} pools")

    async def _linger(self, commands: Mapping[str, EdgePool]) -> None:
        # The reply to the last request sent to the old gateway needs a round trip before the service's own time counts.
        await self._clock.sleep(self._state().base.drain_linger_ms / 1000 + min(self._round_trip_s, LONGEST_TRIP_S))
        async with self._lock:
            ended = {pool: command for pool, command in commands.items() if self.lingering.get(pool) is command}
            ok = not ended or await self._park(ended)
            for pool in ended:
                self.lingering.pop(pool, None)
        self._on_parked(ended, ok)

    async def _park(self, commands: Mapping[str, EdgePool]) -> bool:
        lanes = self._tunnels.lanes
        try:
            await self._steering.park(commands.values(), lanes)
            phases = [(command, self.at(pool).phases()) for pool, command in commands.items()]
            read_backs = await self._steering.look(phases, lanes)
        except DataplaneError as error:
            for pool in commands:
                self.at(pool).error = brief(error)
            return False
        for pool, read_back in zip(commands, read_backs, strict=True):
            self.at(pool).sight = read_back
        return True

    async def audit(self, commands: Mapping[str, EdgePool]) -> None:
        """Reapply each pool routing command for which the kernel's routes or AllowedIPs do not match the owner."""
        lanes = self._tunnels.lanes
        checkable: dict[str, EdgePool] = {}
        for pool, command in commands.items():
            if not command.prefixes and not command.deleted:
                continue  # other pools took all its prefixes
            if command.deleted or command.owner in lanes:
                checkable[pool] = command
            else:
                self.at(pool).error = f"no tunnel to {command.owner}"
        if not checkable:
            return
        try:
            read_backs = await self._steering.look(
                [(c, self.at(pool).phases()) for pool, c in checkable.items()], lanes
            )
        except DataplaneError as error:
            for pool in checkable:
                self.at(pool).error = brief(error)
            return
        drifted: list[Order] = []
        for (pool, command), read_back in zip(checkable.items(), read_backs, strict=True):
            owner = frozenset({command.owner} if command.owner else ())
            if read_back.accepts_from != owner or (not command.deleted and not read_back.installed):
                drifted.append(Order(pool, replace(command, planned=False)))
            else:
                entry = self.at(pool)
                entry.sight, entry.error, entry.removed = read_back, "", command.deleted
        await self.carry_out(drifted)
