"""Builds conntrack entries."""

import socket

from dataplane.conntrack import wire
from dataplane.conntrack.wire import TCP, UDP, Connection


def connection(source: str = "10.0.0.2", port: int = 20_000, protocol: int = UDP, timeout_s: int = 120) -> Connection:
    asker, server, public = (socket.inet_aton(each) for each in (source, "198.51.100.10", "192.0.2.200"))
    ours, theirs = port.to_bytes(2), (9000).to_bytes(2)
    ends = (asker, ours, server, theirs, server, theirs, public, ours)
    return Connection(protocol, *ends, 3 if protocol == TCP else 0, wire.SEEN_REPLY | wire.ASSURED, timeout_s)
