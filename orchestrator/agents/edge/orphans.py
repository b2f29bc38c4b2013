"""Finds an edge's orphaned pools: those deleted while the edge was outside their group.

An edge that is removed from a group keeps its routes (docs/decisions/0022). On joining a group it receives a command
for every existing pool, but no delete command for a pool that no longer exists.
"""

from collections.abc import Callable
from dataclasses import replace

from fsm.ports import Clock
from fsm.records import EdgePool
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.groups import TOLD_WITHIN_S


class Strays:
    """Detects pools that an edge still routes although etcd has not listed them for TOLD_WITHIN_S."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_s: float | None = None

    def look(self, state: EdgeState, told: Callable[[str], bool]) -> tuple[EdgeState, dict[str, tuple[EdgePool, int]]]:
        """Find the pools that this edge still routes although they no longer exist in etcd.

        Only the pools in `state.doubtful` are checked. `told` returns whether etcd has a routing command for a pool.

        Returns (state, deletions). In the new state, `doubtful` has only the pools that still appear deleted. The
        deletions are empty for TOLD_WITHIN_S, and then map each such pool to (delete command, etcd revision).
        """
        accepted, in_use = state.fence.pools, frozenset(state.base.accept)
        suspects = {
            pool
            for pool in state.doubtful
            if pool in accepted
            and not accepted[pool].command.deleted
            and not told(pool)
            # A missing command alone proves nothing: the tunnel config lists the prefixes of all existing pools.
            and in_use.isdisjoint(accepted[pool].command.prefixes)
        }
        state = replace(state, doubtful=frozenset(suspects)) if suspects != state.doubtful else state
        if not suspects:
            self._since_s = None
            return state, {}
        now = self._clock.now()
        self._since_s = now if self._since_s is None else self._since_s
        if now - self._since_s < TOLD_WITHIN_S:
            return state, {}
        deletions = {
            pool: replace(accepted[pool].command, owner=None, planned=False, plan=(), deleted=True) for pool in suspects
        }
        return state, {pool: (command, accepted[pool].mod_revision) for pool, command in deletions.items()}
