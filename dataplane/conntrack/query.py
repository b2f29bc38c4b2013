"""One-off reads and deletions in the kernel's conntrack table. They block, and raise OSError."""

import os
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path

from dataplane.conntrack import wire
from dataplane.conntrack.wire import Connection
from dataplane.host.namespace import entered

SOURCE_NAT, DESTINATION_NAT = 0x10, 0x20
"""IPS_SRC_NAT and IPS_DST_NAT"""
_NETLINK_NETFILTER, _CTA_STATUS, _CTA_STATUS_MASK = 12, 3, 26
_DATAGRAM_BYTES, _TIMEOUT_S = 1 << 16, 5.0


def entries(status: int, mask: int, namespace: str | None = None) -> Iterator[Connection]:
    """Yield the default zone's TCP and UDP conntrack entries whose status bits under `mask` (not 0) equal `status`."""
    attributes = ((_CTA_STATUS, status), (_CTA_STATUS_MASK, mask))
    body = b"".join(struct.pack("=HH", 8, kind) + value.to_bytes(4) for kind, value in attributes)
    with _open(namespace) as link:
        link.send(wire.message(wire.GET, wire.DUMP, 0, body))
        while True:
            for kind, _, found in wire.parse(link.recv(_DATAGRAM_BYTES)):
                if kind == wire.DONE:
                    return
                if isinstance(found, int):
                    raise OSError(found, os.strerror(found))
                if found is not None and found.status & mask == status:  # older kernels ignore the filter
                    yield found


def destination(protocol: int, source: tuple[str, int], target: tuple[str, int]) -> tuple[str, int]:
    """Return the (address, port) that a flow has as its destination after NAT; `target` if it has no entry."""
    ends = [part for address, port in (source, target) for part in (ip_address(address).packed, port.to_bytes(2))]
    flow = Connection(protocol, ends[0], ends[1], ends[2], ends[3], b"", b"", b"", b"", 0, 0, 0)
    with _open(None) as link:
        link.send(wire.reading(flow))
        for _, _, found in wire.parse(link.recv(_DATAGRAM_BYTES)):
            if isinstance(found, Connection):
                return str(ip_address(found.answering)), int.from_bytes(found.answering_port)
    return target


def delete(doomed: Iterable[Connection], namespace: str | None = None) -> None:
    """Delete these conntrack entries, ignoring any that are already gone.

    They are matched by reply tuple, so a newer flow with the same original tuple but another NAT mapping survives.
    """
    with _open(namespace) as link:
        for entry in doomed:
            link.send(wire.deleting(entry)[1])
            link.recv(_DATAGRAM_BYTES)


def active(found: Iterable[Connection], within_s: float, namespace: str | None = None) -> list[Connection]:
    """Return the UDP flows in `found`, and its established TCP flows with a packet in the last `within_s` seconds.

    The time of the last packet is inferred from the entry's remaining timeout.
    """
    with entered(namespace):
        timeouts = [
            int(Path(f"/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{name}").read_text())
            for name in ("established", "unacknowledged")
        ]
    return [
        entry
        for entry in found
        if entry.protocol == wire.UDP
        or (entry.state == wire.ESTABLISHED and any(abs(full - entry.timeout_s) < within_s for full in timeouts))
    ]


def _open(namespace: str | None) -> socket.socket:
    with entered(namespace):
        link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)
    link.settimeout(_TIMEOUT_S)
    return link
