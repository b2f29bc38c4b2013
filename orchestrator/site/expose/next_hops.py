"""Picks the session address of a pool whose services see their clients. It needs no free LAN address. No I/O."""

from collections.abc import Iterable
from hashlib import sha256
from ipaddress import ip_address, ip_network
from itertools import count

from fsm._numbers import RouteTable
from fsm.records import EdgeGatewaySpec
from fsm.records.return_routes import NEXT_HOPS


def pick(group: EdgeGatewaySpec, pool: str, version: int, used: Iterable[str]) -> str:
    """Return an entry for the `sessionAddresses` of the pool with this name. `used` are those of all other pools.

    It depends on the servers' addresses, so two sites on one LAN differ, and a dry run shows what the command does.
    """
    network = ip_network(NEXT_HOPS[version])
    site = " ".join((group.name, *sorted(edge.endpoint for edge in group.edges)))
    # A host derives its routing table from the last bits.
    tables = {int(ip_address(each)) % len(RouteTable.ROUTED_HOST) for each in used}
    hashes = (sha256(f"{site} {pool} {attempt}".encode()).digest() for attempt in count())
    addresses = (network[int.from_bytes(each) % network.num_addresses] for each in hashes)
    return str(next(each for each in addresses if int(each) % len(RouteTable.ROUTED_HOST) not in tables))
