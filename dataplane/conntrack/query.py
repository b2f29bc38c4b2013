"""One-off reads and deletions in the kernel's conntrack table. They block, and raise OSError."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from ipaddress import ip_address
from pathlib import Path

from dataplane.conntrack import wire
from dataplane.conntrack.wire import CTA_STATUS, CTA_STATUS_MASK, Connection
from dataplane.host.namespace import in_namespace
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket
from dataplane.netlink.wire import attribute

SOURCE_NAT, DESTINATION_NAT = 0x10, 0x20
"""IPS_SRC_NAT and IPS_DST_NAT"""
_CLOSING_STATES = {4: "fin_wait", 5: "close_wait", 6: "last_ack", 7: "time_wait", 8: "close"}


def entries(status: int, mask: int, namespace: str | None = None) -> Iterator[Connection]:
    """Yield the default zone's TCP and UDP conntrack entries whose status bits under `mask` (not 0) equal `status`."""
    body = attribute(CTA_STATUS, status.to_bytes(4)) + attribute(CTA_STATUS_MASK, mask.to_bytes(4))
    with closing(NetlinkSocket(NETLINK_NETFILTER, namespace)) as sock:
        # Streamed, since the table may be huge. The kernel never marks a conntrack dump as interrupted.
        for reply in sock.stream(wire.dumping(body)):
            content = wire.decode(reply, offloaded=True)
            if content is not None and content.status & mask == status:  # older kernels ignore the filter
                yield content


def tcp_connections(address: str, port: int, namespace: str | None) -> Iterator[Connection]:
    """Yield the entries of the TCP connections to a port, as they were addressed before NAT."""
    target = ip_address(address)
    wanted = wire.TCP, target.packed, port.to_bytes(2)
    with closing(NetlinkSocket(NETLINK_NETFILTER, namespace)) as sock:
        for content in map(wire.decode, sock.stream(wire.dumping_port(target.version, wire.TCP, port))):
            if content is not None and (content.protocol, content.target, content.target_port) == wanted:
                yield content


def destination(protocol: int, source: tuple[str, int], target: tuple[str, int]) -> tuple[str, int]:
    """Return the (address, port) that a flow has as its destination after NAT; `target` if it has no entry."""
    ends = [part for address, port in (source, target) for part in (ip_address(address).packed, port.to_bytes(2))]
    flow = Connection(protocol, ends[0], ends[1], ends[2], ends[3], b"", b"", b"", b"", 0, 0, 0)
    with closing(NetlinkSocket(NETLINK_NETFILTER)) as sock:
        (reply,) = sock.batch([wire.get_request(flow)], wire.with_sequence)
    if isinstance(reply, bytes) and (content := wire.decode(reply)):
        return str(ip_address(content.answering)), int.from_bytes(content.answering_port)
    return target


def find_tcp(all_ends: Sequence[bytes]) -> list[Connection | None]:
    """Return the entry of each TCP connection, given the addresses and then the ports of either direction's packets."""
    requests = []
    for ends in all_ends:
        size = len(ends) // 2 - 2
        flow = Connection(wire.TCP, ends[:size], ends[-4:-2], ends[size:-4], ends[-2:], b"", b"", b"", b"", 0, 0, 0)
        requests.append(wire.get_request(flow))
    with closing(NetlinkSocket(NETLINK_NETFILTER)) as sock:
        replies = sock.batch(requests, wire.with_sequence)
    return [wire.decode(reply, offloaded=True) if isinstance(reply, bytes) else None for reply in replies]


def delete(flows: Iterable[Connection], namespace: str | None = None) -> None:
    """Delete these conntrack entries, ignoring any that are already gone.

    They are matched by reply tuple, so a newer flow with the same original tuple but another NAT mapping survives.
    """
    with closing(NetlinkSocket(NETLINK_NETFILTER, namespace)) as sock:
        for entry in flows:
            sock.batch([wire.delete_requests(entry)[1]], wire.with_sequence)


def active(connections: Iterable[Connection], within_s: float, namespace: str | None = None) -> list[Connection]:
    """Return the UDP flows, and the established TCP flows with a packet in the last `within_s` seconds.

    The time of the last packet is inferred from the entry's remaining timeout.
    """
    timeouts = _tcp_timeouts(("established", "unacknowledged"), namespace)
    return [
        entry
        for entry in connections
        if entry.protocol == wire.UDP
        or (entry.state == wire.ESTABLISHED and any(abs(full - entry.timeout_s) < within_s for full in timeouts))
    ]


def closing_lately(connections: Iterable[Connection], within_s: float, namespace: str | None) -> list[Connection]:
    """Return the TCP flows that were established, and that either side has closed in the last `within_s` seconds."""
    timeouts = dict(zip(_CLOSING_STATES, _tcp_timeouts(_CLOSING_STATES.values(), namespace), strict=True))
    completed = (entry for entry in connections if entry.status & wire.ASSURED and entry.state in timeouts)
    return [entry for entry in completed if timeouts[entry.state] - entry.timeout_s < within_s]


def _tcp_timeouts(names: Iterable[str], namespace: str | None) -> list[int]:
    with in_namespace(namespace):
        return [int(Path(f"/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{name}").read_text()) for name in names]
