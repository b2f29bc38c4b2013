"""Warns of UDP ports that outbound traffic cannot keep."""

from collections.abc import Iterable, Iterator, Sequence

from fsm.records import PoolSpec
from fsm.records.backends import is_name
from fsm.records.forwarding import to_each_target
from fsm.records.two_way import covers


def port_warnings(pools: Iterable[PoolSpec], sources: Sequence[str]) -> Iterator[str]:
    """Yield a warning for each masqueraded UDP port of the outbound `sources`, which cannot map both ways.

    The service would know one peer under two addresses, and conntrack can give only one of those flows the port.
    """
    for each in (forward for pool in pools if not pool.outbound for forward in to_each_target(pool.forwards)):
        if each.protocol == "udp" and each.masquerade and each.to and not is_name(each.to) and covers(sources, each.to):
            text = f"what {each.target}/udp sends first does not leave from its public port"
            yield f"{text}; to change that, expose it with --keep-client-address"
