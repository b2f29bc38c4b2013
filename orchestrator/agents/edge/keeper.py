"""Follows where an edge's open flows are, and declares them lost when it stops sending them there."""

from collections.abc import Callable, Iterable, Sequence

from fsm.fence import spread_pools
from orchestrator.agents.edge._state_views import probe_sources
from orchestrator.agents.edge.moves import PoolUpdate
from orchestrator.agents.edge.shares import Loss, Share, ShareIndex
from orchestrator.agents.edge.state import EdgeState
from orchestrator.agents.persistence import PersistedState
from orchestrator.config.edge_agent import EdgeAgentConfig


class FlowKeeper:
    """Knows the gateway of each flow."""

    def __init__(self, config: EdgeAgentConfig, persisted: PersistedState[EdgeState]) -> None:
        self._marks, self._persisted = config.marks, persisted
        self.on_lost: Callable[[Sequence[Loss]], None] = lambda losses: None
        """Called once the routes have changed. It must return at once, since a failover may hold the kernel lock."""

    def index(self, shares: Iterable[Share]) -> ShareIndex:
        """Return an index that places conntrack entries in `shares`. Another thread may use it."""
        tunnels, marks = self._persisted.state.base.tunnels, self._marks
        stamps = {each.name: marks.value(each.slot) for each in tunnels if marks.has_room_for(each.slot)}
        return ShareIndex(shares, stamps, marks.mask, probe_sources(tunnels))

    def moved(self, updates: Iterable[PoolUpdate]) -> None:
        """Take note of commands and plans that have been applied to the kernel."""
        state, losses = self._persisted.state, []
        spread = spread_pools(state.fence)
        for update in updates:
            old = update.previous
            if old is not None and old.owner is not None and old.owner != update.command.owner and old.prefixes:
                share = Share(update.pool, old, spread.get(old.prefixes[0], 1), state.keeping.get(update.pool))
                losses.append(Loss(share, old.owner))
        if losses:
            self.on_lost(losses)
