"""Records of the outside check, by which gateways reach an edge's public ports over their own line."""

from dataclasses import dataclass
from enum import StrEnum


class Standing(StrEnum):
    """What an edge knows about one public port."""

    NEW = "new"
    """Nothing has arrived, and nothing has been missed."""
    INHERITED = "inherited"
    """It was in use before it was first checked. Its clients may be rare, so silence says nothing."""
    OPEN = "open"
    """Gateways get through."""
    CLIENTS = "clients"
    """A client got through although the gateways did not, so their misses say nothing."""
    UNREACHED = "unreached"
    """Nothing has ever got through."""
    CLOSED = "closed"
    """Nothing gets through, although gateways did."""


@dataclass(frozen=True, slots=True)
class PortProof:
    """What an edge saves about one public port. `witnesses` are the gateways that get through while it is open."""

    standing: Standing = Standing.NEW
    witnesses: tuple[str, ...] = ()
