"""Released functions and constants of `fsm` and the status writers that bgplb no longer uses."""

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv6Address, ip_address

from fsm.health.cluster import find_impairments
from fsm.health.served import OWNER_UNFIT, UNSERVED
from fsm.policy.srv6 import FUNCTIONS, MAX_LOCATOR_BITS, block_network, capacity, locator, sid
from fsm.policy.table import CONFIRMED, PolicyState
from fsm.records import PoolRecord
from fsm.records.cluster import ClusterReport, PodTarget
from fsm.types import UNSERVED_CONDITIONS, PoolState

SERVED = frozenset(PoolState) - UNSERVED - {PoolState.TERMINATING}
WITH_PAST = "@0"
FOLLOWS_ENDPOINTS = "following the endpoints of "


def outage(record: PoolRecord | None) -> str:
    """Return why a pool carries no traffic although it is still assigned to a gateway, or "" if no cause is known."""
    conditions = record.conditions if record is not None else ()
    return next((c.message or c.type for c in conditions if c.type in (*UNSERVED_CONDITIONS, OWNER_UNFIT)), "")


def following(pool_state: str | None) -> str:
    """Map a pool's state to the egress policy state of the same name, or to Stranded if there is none."""
    return pool_state if pool_state is not None and pool_state in CONFIRMED else PolicyState.STRANDED


def failover_state(pool: PoolRecord | None) -> str:
    """Return the state that installed egress policies inherited from `pool` in the releases."""
    if pool is None:
        return PolicyState.STRANDED
    state = following(pool.held_from if pool.state == PoolState.HELD else pool.state)
    return PolicyState.STRANDED if state == PolicyState.ACTIVE_HEALTHY and outage(pool) else state


def function_of(within: str, segment: str) -> int:
    """Extract the function from a SID; the inverse of `sid`. Raises ValueError if the SID is not of this locator."""
    net, address = locator(within), IPv6Address(segment)
    shift = MAX_LOCATOR_BITS - net.prefixlen
    function = (int(address) - int(net.network_address)) >> shift if address in net else 0
    if "%" in segment or function not in FUNCTIONS or sid(within, function) != str(address):
        raise ValueError(f"{segment} is not a segment of {within}")
    return function


def number_of(block: str, address: str) -> int:
    """Return the index of a tenant source address in a CIDR block. Raises ValueError if it is not of this block."""
    net, found = block_network(block), ip_address(address)
    number = int(found) - int(net.network_address) - 1
    if found.version != net.version or not 0 <= number < capacity(block):
        raise ValueError(f"{address} is not an inner address of {block}")
    return number


def impairments(
    name: str, pods: Sequence[PodTarget], reports: Mapping[str, ClusterReport], witnesses: Iterable[str]
) -> tuple[str, ...]:
    """Return the messages of `find_impairments`."""
    return tuple(find_impairments(name, pods, reports, witnesses))
