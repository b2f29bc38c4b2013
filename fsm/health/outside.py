"""The results of the outside check that an edge reports for a pool.

`bgplb status` imports this module, so it must not import the records, which are slow to load.
"""

from collections.abc import Iterable
from enum import StrEnum


class Outside(StrEnum):
    """Whether a pool's public ports are reached from outside the edge, from best to worst."""

    REACHED = ""
    """Also for a pool without such ports."""
    UNPROVEN = "unproven"
    """The gateways cannot tell, and no client has arrived."""
    RETESTING = "retesting"
    UNTRIED = "untried"
    """A new port awaits its first result."""
    BLOCKED = "blocked"


_RANKS = {each: rank for rank, each in enumerate(Outside)}


def worst(results: Iterable[Outside]) -> Outside:
    return max(results, key=_RANKS.__getitem__, default=Outside.REACHED)
