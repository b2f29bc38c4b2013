"""Counts what a host's WireGuard tunnels carry, by kind of packet."""

import select
import socket
import struct
import time
from collections import Counter

from dataplane import edge_views, owner_notices
from dataplane.host.namespace import in_namespace
from dataplane.probe import connect
from orchestrator.agent.host_conflicts import BFD_PORT, BGP_PORT

ETH_P_ALL, ARPHRD_NONE = 3, 0xFFFE
OVERHEAD_BYTES, PADDED_TO = 60, 16
"""WireGuard over IPv4."""
PORTS = {
    BFD_PORT: "BFD",
    BGP_PORT: "BGP",
    connect.PORT: "TCP probes",
    edge_views.PORT: "views",
    owner_notices.PORT: "notices",
}


def kind_of(packet: bytes) -> str:
    if packet[0] >> 4 == 6:
        return "IPv6"
    if packet[9] == socket.IPPROTO_ICMP:
        return "large probes" if len(packet) > 1000 else "small probes"
    ports = struct.unpack_from("!HH", packet, 20)
    return next((PORTS[port] for port in ports if port in PORTS), "other")


def open_capture(pid: int) -> socket.socket:
    """Capture in the network namespace of that process."""
    with in_namespace(f"/proc/{pid}/ns/net"):
        return socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL))


def count(capture: socket.socket, seconds: float) -> Counter[str]:
    """Return the bytes of each kind as the uplink sees them, both directions together."""
    found = Counter[str]()
    end_s = time.monotonic() + seconds
    while (left_s := end_s - time.monotonic()) > 0 and select.select([capture], [], [], left_s)[0]:
        packet, (_, _, _, hardware, _) = capture.recvfrom(2048)
        if hardware == ARPHRD_NONE:
            found[kind_of(packet)] += len(packet) + -len(packet) % PADDED_TO + OVERHEAD_BYTES
    return found
