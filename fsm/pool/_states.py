"""Sets of pool states, besides those in `fsm.types`."""

from fsm.types import SETTLED, PoolState

AT_REST = SETTLED | {PoolState.STRANDED}
"""The states in which a pool is neither new, nor moving, nor being deleted."""
