"""Queues the leader's commands, which tell an edge to which gateway it must route each pool.

Each command is persisted before it is applied, and retried until it succeeds.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from fsm import fence
from fsm.ports import Clock
from fsm.records import EdgePool
from orchestrator.agents.bursts import pause_after_s
from orchestrator.agents.edge.moves import Moves, Order, orders_between
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.persistence import Kept
from orchestrator.store.tasks import wait_for_event

TICK_S = 0.25

Due = tuple[EdgePool, int]
"""A command, and the revision of its key."""


class Orders:
    """Queues the leader's pool routing commands on an edge, and persists and applies them.

    `waiting` holds each pool's pending command. `turns` is a progress counter for the liveness check.
    """

    def __init__(
        self,
        *,
        kept: Kept[EdgeState],
        moves: Moves,
        turn: asyncio.Lock,
        clock: Clock,
        depart: Callable[[Iterable[Order], float], None],
        log: Callable[..., None],
    ) -> None:
        """Create an empty command queue.

        `turn` is the lock for kernel changes. Before pools move, `depart` is called with their commands and the time at
        which processing began.
        """
        self._persisted, self._moves, self._lock, self._clock = kept, moves, turn, clock
        self._begin_moves, self._log = depart, log
        self.waiting: dict[str, Due] = {}
        self.wake = asyncio.Event()
        self.turns = 0
        self._failover = asyncio.Event()
        self._rest_until_s = 0.0

    def add(self, pool: str, command: EdgePool, revision: int) -> None:
        """Queue a pool's command, replacing any pending one."""
        self.waiting[pool] = command, revision
        self.wake.set()
        known = self._persisted.state.fence.pools.get(pool)
        if known is not None and known.command.owner != command.owner and not command.planned:
            self._failover.set()

    def prefixes(self) -> frozenset[str]:
        return frozenset(prefix for command, _ in self.waiting.values() for prefix in command.prefixes)

    async def wait(self, timeout_s: float) -> bool:
        """Wait for new commands, and return whether any came."""
        await self.rest()
        await wait_for_event(self.wake, timeout_s)
        woken = self.wake.is_set()
        self.wake.clear()
        self.turns += 1
        return woken

    async def rest(self) -> None:
        """After a burst of commands, wait for more to batch them. A command that fails a pool over ends the wait."""
        while not self._failover.is_set() and (left_s := self._rest_until_s - self._clock.now()) > 0:
            await wait_for_event(self._failover, min(left_s, TICK_S))
            self.turns += 1

    async def obey(self) -> tuple[Collection[str], set[str]]:
        """Persist, apply and verify the queued pool routing commands, rejecting those with an outdated epoch.

        Returns the names of the affected pools and of the pools that must be retried.
        """
        received_s, due = self._clock.now(), dict(self.waiting)
        self._failover.clear()
        async with self._persisted.writing:
            while (done := await self._accept(due, received_s)) is None:
                pass  # a plan ran during the disk write and may have superseded these commands
        affected, failed = done
        for pool, order in due.items():
            if pool not in failed and self.waiting.get(pool) is order:
                del self.waiting[pool]
        now = self._clock.now()
        pause_s = pause_after_s(len(due), now - received_s, len(self._persisted.state.fence.pools))
        self._rest_until_s = now if failed else now + pause_s
        return {*due, *affected}, failed

    async def _accept(self, due: dict[str, Due], received_s: float) -> tuple[set[str], set[str]] | None:
        """Persist and apply the pool routing commands in `due`, rejecting those with an outdated epoch.

        Returns the affected pools, including those that lost prefixes, and the pools to retry. The kernel lock is free
        during the disk write, so that failovers can run. Returns None if the record of accepted commands changed
        meanwhile.
        """
        before = self._persisted.state.fence
        after, refused = fence.accept_all(before, [(pool, *order) for pool, order in due.items()])
        passed = [pool for pool in due if pool not in refused]
        if after != before and not await self._persist(replace(self._persisted.state, fence=after)):
            for pool in passed:
                self._moves.at(pool).error = self._persisted.trouble
            return set(), set(due)  # retry refused commands too: their refusal is not reported yet
        async with self._lock:  # no other task may act on a command that is accepted but not yet applied
            if self._persisted.state.fence is not before:
                return None
            for pool in due:
                refusal = refused.get(pool)
                if refusal is None or not refusal.stale:
                    self._moves.at(pool).refused = refusal
                if refusal is not None and not refusal.stale:
                    self._log("command refused", pool=pool, reason=refusal.reason)
            self._persisted.state = replace(self._persisted.state, fence=after)
            orders = orders_between(before.pools, after.pools, passed)
            self._begin_moves(orders, received_s)
            failed = await self._moves.carry_out(orders)
            self._moves.arrive(order.pool for order in orders if order.pool not in failed)
            return {order.pool for order in orders}, failed

    async def _persist(self, state: EdgeState) -> bool:
        writing = asyncio.create_task(self._persisted.write(state), name="disk")
        while not (await asyncio.wait({writing}, timeout=TICK_S))[0]:
            self.turns += 1  # the disk is stalled, not the agent
        return writing.result()
