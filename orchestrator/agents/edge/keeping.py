"""What an edge remembers about the former owners that still answer a pool's open connections. No I/O.

At the first planned move, all flows of a pool are its old owner's, so none needs a record. From then on, each new flow
is *stamped*: its conntrack mark names the gateway that got its first packet.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from fsm.records.finishing import PoolPorts


@dataclass(frozen=True, slots=True)
class Hold:
    """A former owner keeps its flows, except the `portable` ones, which went to its successor in the move `epoch`.

    It does so from `since_s` on the edge's clock, for at most `limit_s`.
    """

    gateway: str
    epoch: int
    since_s: float
    limit_s: int
    portable: tuple[PoolPorts, ...] = ()
    is_tracked: bool = True
    """Whether conntrack knew the pool's flows before the move. Otherwise it learns of each by its next packet."""


@dataclass(frozen=True, slots=True)
class Keeping:
    """The `holds` of one pool or shard in the order of the moves. The flows without a stamp began on `first`."""

    first: str
    holds: tuple[Hold, ...]

    def holds_from(self, gateway: str) -> Iterator[Hold]:
        """Yield the hold of `gateway`, if it has one, and the later ones. Its portable flows went that way."""
        is_reached = False
        for hold in self.holds:
            if is_reached := is_reached or hold.gateway == gateway:
                yield hold
