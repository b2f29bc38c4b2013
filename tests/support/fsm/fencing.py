"""Sends an edge's fence one command at a time."""

from fsm.fence import FenceState, Refusal, accept_all
from fsm.records import EdgePool


def accept(state: FenceState, pool: str, command: EdgePool, mod_revision: int) -> FenceState | Refusal:
    """Check a pool's routing command against the accepted epochs; return the new fencing state or a Refusal.

    A repeated command is accepted and changes nothing.
    """
    after, refused = accept_all(state, [(pool, command, mod_revision)])
    return refused.get(pool, after)
