"""Records for the connections that stay with a pool's former owner after a planned move."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FormerOwner:
    """A gateway that a pool has left in a planned move, and that still answers the connections that it had then.

    It takes no new ones. `epoch` is that of the move, which tells two moves away from one gateway apart. The edges
    keep its connections for at most `limit_s` from when they apply that epoch, also without a leader.
    """

    gateway: str
    epoch: int
    limit_s: int


@dataclass(frozen=True, slots=True)
class PoolPorts:
    """The `tcp` or `udp` ports `port` to `end_port` of a pool's `prefix`. An empty `protocol` means all traffic."""

    prefix: str
    protocol: str = ""
    port: int = 0
    end_port: int = 0


@dataclass(frozen=True, slots=True)
class Remaining:
    """How many `connections` an edge still sends to the former owner `gateway` after the move with `epoch`.

    With 0, the edge has fenced that gateway off.
    """

    gateway: str
    epoch: int
    connections: int
