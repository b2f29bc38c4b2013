"""The packets by which gateways tell a LAN host which of its ports reply via which session address.

A notice is an IP packet from that address, with a TTL of 255. The host needs no listening socket: an nftables rule
records the source and the first four bytes. This is wire format, since a host keeps its program across upgrades.
"""

import struct
from dataclasses import dataclass

from fsm.records.forwarding import Forward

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
    """The ports `first` to `last` of `host` reply via `next_hop`."""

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
