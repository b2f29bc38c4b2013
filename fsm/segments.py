"""Builds and validates SRv6 segment identifiers (SIDs) and inner addresses.

A locator is an IPv6 prefix that the fabric routes to a node or an egress gateway. A SID is a locator followed by a
function.
"""

from collections.abc import Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_network

SHORTEST, LONGEST = 32, 112
"""The allowed prefix lengths of a locator. The function takes the next 16 bits."""
FUNCTIONS = range(1, 0x10000)
OUT_IPV4, OUT_IPV6 = 4, 6
"""The SID functions with which an egress gateway decapsulates and source-NATs IPv4 and IPv6 packets."""
HEADER_BYTES = 40
"""The encapsulation overhead: one IPv6 header."""
UNUSABLE = tuple(IPv6Network(text) for text in ("::/8", "fe80::/10", "ff00::/8", "2002::/16"))
"""Mapped and embedded IPv4 addresses, link-local ones, multicast, 6to4: no fabric routes a segment there."""


def locator(text: str) -> IPv6Network:
    """Parse an SRv6 locator. Raises ValueError with the reason if it is invalid."""
    found = _network(text)
    if not isinstance(found, IPv6Network):
        raise ValueError("an IPv6 prefix is needed")
    if not SHORTEST <= found.prefixlen <= LONGEST:
        raise ValueError(f"a locator has {SHORTEST} to {LONGEST} bits, not {found.prefixlen}")
    if taken := next((net for net in UNUSABLE if found.overlaps(net)), None):
        raise ValueError(f"nothing in {taken} can be a segment")
    return found


def sid(within: str, function: int) -> str:
    """The SID for `function` in the locator `within`. Raises ValueError if the function is out of range."""
    if function not in FUNCTIONS:
        raise ValueError(f"function {function} is not from {FUNCTIONS[0]} to {FUNCTIONS[-1]}")
    net = locator(within)
    return str(net.network_address + (function << (LONGEST - net.prefixlen)))


def room(block: str) -> int:
    """Return how many tenant source addresses a CIDR block provides: all but the first and last, and at most 2**20."""
    return min(_network(block).num_addresses - 2, 1 << 20)


@lru_cache(maxsize=65536)  # the leader recomputes every tenant's addresses on each change
def inner_address(block: str, number: int) -> str:
    """Return the tenant source address at index `number` (from 0) of a CIDR block; ValueError if out of range."""
    if not 0 <= number < room(block):
        raise ValueError(f"{block} has no inner address number {number}")
    return str(_network(block).network_address + number + 1)


def inner_addresses(blocks: Sequence[str], number: int) -> tuple[str, ...]:
    """Return the inner address at index `number` of each CIDR block; empty if any is too small."""
    return tuple(inner_address(block, number) for block in blocks) if fits(blocks, number) else ()


def fits(blocks: Sequence[str], number: int) -> bool:
    """Return whether every CIDR block in `blocks` has a usable inner address at index `number`."""
    return all(0 <= number < room(block) for block in blocks)


def _network(text: str) -> IPv4Network | IPv6Network:
    if "%" in text:
        raise ValueError("a zone ID (%) is not allowed")
    return ip_network(text)
