"""Values that the edge's controllers derive from its state."""

from collections.abc import Iterable

from fsm._numbers import edge_marks
from fsm.fence import spread_pools
from fsm.records import Tunnel
from orchestrator.agents.edge.state import EdgeState, probe_pairs
from orchestrator.config.edge_agent import EdgeAgentConfig


def guard_mark(config: EdgeAgentConfig, state: EdgeState) -> int:
    """Return the leak guard's mark bit. An edge without shards makes no use of its mask."""
    return edge_marks(config.marks.mask if spread_pools(state.fence) else 0).guard


def probe_sources(tunnels: Iterable[Tunnel]) -> set[str]:
    """Return the addresses from which edges probe through these tunnels."""
    return {source for tunnel in tunnels for source, _ in probe_pairs(tunnel)}
