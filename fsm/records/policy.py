"""Parts of an egress policy's record that its state machine maintains."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RetiredRoute:
    """An obsolete egress route that a compute node has yet to remove.

    Until it does, the tenant source address at index `number` of NetworkGateway `gateway` stays reserved.
    """

    node: str
    gateway: str
    number: int
    vpc: str
    attachment: str
    inner: tuple[str, ...] = ()
    """The addresses themselves, which another NetworkGateway may have by now."""


@dataclass(frozen=True, slots=True)
class PolicyTransition:
    """An entry in an egress policy's history. `gateway` and `pool` are its assignment after the transition.

    `pool_seq` is the position in that pool's history at the time, and `previous_pool_seq` the same for the pool that
    it had before. They order the policy's transitions among the pool's without comparing clocks.
    """

    seq: int
    from_state: str
    to_state: str
    event: str
    cause: str
    at_ms: int
    gateway: str = ""
    pool: str = ""
    pool_seq: int = 0
    previous_pool_seq: int = 0
