"""Derives which LAN hosts must route through a pool's session address, and defines the notices that tell them."""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address, ip_network
from zlib import crc32

from fsm.records.forwarding import HOST, NO_CHECK, Forward, digest, to_each_target
from fsm.records.outbound import SourceNat

RETURN_ROUTE, OUTBOUND_ROUTE = "return-route", "outbound-route"
"""The kinds of `PathFault` for a missing route."""
CHECK_SOURCES = {4: "198.18.0.0/16", 6: "2001:2::/112"}
"""The sources of the checks. Hosts route these benchmarking ranges (RFC 2544, RFC 5180) as they route the internet."""
NEXT_HOPS = {4: "247.0.0.0/8", 6: "fd62:6770:6c62:3::/64"}
"""A session address in these ranges is only a next hop on the link, and takes no address of the LAN.

The IPv4 range is reserved space. 169.254.0.0/16 has clouds' metadata services and hosts without a lease, and is too
small for two sites on one LAN to choose from independently.
"""


@dataclass(frozen=True, slots=True)
class ReturnRoute:
    """The LAN host `host` must send its replies for `forward` via `next_hop`; without one, all its internet traffic."""

    host: str
    next_hop: str
    forward: Forward | None = None

    @property
    def check_source(self) -> str:
        """The client address that the check uses. It differs by port, so that a host's rule can name one check."""
        ports = f"{self.forward.target}/{self.forward.protocol}" if self.forward else ""
        network = ip_network(CHECK_SOURCES[6 if ":" in self.host else 4])
        return str(network[crc32(f"{self.next_hop} {ports}".encode()) % (network.num_addresses - 2) + 1])

    @property
    def checked_by_ping(self) -> bool:
        """Whether the check is a ping, because no port may be asked, or is sure to reply."""
        forward = self.forward
        if forward is None or forward.check == NO_CHECK:
            return True
        return forward.protocol == "udp" and (not forward.udp_request or forward.check == HOST)


def next_hop(session_addresses: Iterable[str], like: str) -> str:
    """Return the session address of the same IP version as the address `like`, or ""."""
    return next((each for each in session_addresses if (":" in each) == (":" in like)), "")


@lru_cache(maxsize=4096)
def is_next_hop_only(session_address: str) -> bool:
    """Whether hosts only route via this address. They have no route to it, so no client is source-NATed to it."""
    address = ip_address(session_address)
    return address in ip_network(NEXT_HOPS[address.version])


def nat_addresses(session_addresses: Iterable[str]) -> tuple[str, ...]:
    """Return those that masqueraded clients get. Without one, such connections do not survive a failover."""
    return tuple(each for each in session_addresses if not is_next_hop_only(each))


def direct_forwards(forwards: Iterable[Forward], session_addresses: Sequence[str]) -> tuple[Forward, ...]:
    """Return the forwards whose service sees its clients although the pool has a session address.

    One with a backup gives two, which have none.
    """
    return tuple(
        each for each in to_each_target(forwards) if not each.masquerade and next_hop(session_addresses, each.address)
    )


def return_routes(
    forwards: Iterable[Forward], sources: Iterable[SourceNat], session_addresses: Sequence[str]
) -> list[ReturnRoute]:
    """Return the routes that a pool needs on other hosts. Sources that are pods or whole prefixes are left out."""
    direct = (each for each in direct_forwards(forwards, session_addresses) if each.to)
    routes = [ReturnRoute(each.to, next_hop(session_addresses, each.to), each) for each in direct]
    for network in (ip_network(each.source) for each in sources if each.on_lan):
        if network.num_addresses == 1 and (hop := next_hop(session_addresses, host := str(network.network_address))):
            routes.append(ReturnRoute(host, hop))
    return routes


def gateway_digest(forwards: tuple[Forward, ...], session_addresses: Sequence[str], *, outbound: bool) -> str:
    """Return what a gateway reports once it applies these settings.

    An agent that would hide the clients' addresses or ignore outbound sources reports something else.
    """
    return digest(forwards) + ("r" if outbound or direct_forwards(forwards, session_addresses) else "")


IP_PROTOCOL = 253
"""For experiments (RFC 3692), so that no service of a host without the rule gets a notice."""
TAG = 0x6267_0100
"""The letters "bg" and the format's version. The last byte is the kind."""
KINDS = {("tcp", False): 1, ("udp", False): 2, ("tcp", True): 3, ("udp", True): 4}
"""By protocol, and whether the ports are withdrawn."""
INTERVAL_S, VALID_S = 4, 10
"""How often a port is named, and how long that outranks a withdrawal or another next hop."""


@dataclass(frozen=True, slots=True, order=True)
class PortNotice:
    """The ports `first` to `last` of `host` reply via `next_hop`.

    A notice is an IP packet from that address, with a TTL of 255. The host needs no listening socket: an nftables rule
    records the source and the first four bytes. This is wire format, since a host keeps its program across upgrades.
    """

    host: str
    protocol: str
    first: int
    last: int
    next_hop: str

    @classmethod
    def of(cls, forward: Forward, next_hop: str) -> PortNotice:
        return cls(forward.to, forward.protocol, forward.to_port, forward.translated(forward.end_port), next_hop)

    def payload(self, *, withdrawn: bool) -> bytes:
        return struct.pack("!HHI", self.first, self.last, TAG + KINDS[self.protocol, withdrawn])
