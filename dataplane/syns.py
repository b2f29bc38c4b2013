"""Sends a client's SYN through an edge again, as if the client had repeated it. Needs CAP_NET_RAW; raises OSError.

The SYN passes conntrack and the rules that choose its gateway, but no list or limit. So where conntrack runs, it is
sent only if it has an entry, which the kernel keeps only for a packet that every filter has let through.
"""

import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from dataplane import segments
from dataplane.conntrack import query, wire
from dataplane.probe.icmp import checksum

_IPV4_HEADER, _IPV6_HEADER, _TCP_HEADER = 20, 40, 20


class Syn(NamedTuple):
    """A SYN after the edge's NAT: its IP header up to the addresses, its `ends`, and its TCP header after the ports."""

    start: bytes
    ends: bytes
    rest: bytes

    def packet(self, ends: bytes) -> bytes:
        """Return it with other `ends`. The checksum is new also because an offloaded one is incomplete."""
        addresses, segment = ends[:-4], ends[-4:] + self.rest[:12] + bytes(2) + self.rest[14:]
        sum_ = checksum(addresses + struct.pack("!HH", socket.IPPROTO_TCP, len(segment)) + segment)
        return self.start + addresses + segment[:16] + sum_.to_bytes(2) + segment[18:]


def parse(packet: bytes) -> Syn | None:
    """Return None for a SYN with data, IP options or extension headers. Its client repeats it."""
    if packet[:1] == b"\x45":
        size, addresses_at, length = _IPV4_HEADER, 12, int.from_bytes(packet[2:4])
    elif packet[6:7] == bytes([socket.IPPROTO_TCP]) and packet[0] >> 4 == 6:
        size, addresses_at, length = _IPV6_HEADER, 8, _IPV6_HEADER + int.from_bytes(packet[4:6])
    else:
        return None
    if len(packet) < size + _TCP_HEADER or not length == len(packet) == size + (packet[size + 12] >> 4) * 4:
        return None
    return Syn(packet[:addresses_at], packet[addresses_at : size + 4], packet[size + 4 :])


def repeat(syns: Sequence[tuple[Syn, bool]]) -> int:
    """Send those SYNs again that conntrack has seen no answer to, and return their number.

    Each comes with whether it may be sent if conntrack does not know it.
    """
    repeated = 0
    with segments.SegmentSender() as sender:
        entries = query.find_tcp([segments.reverse(syn.ends) for syn, _ in syns])
        for (syn, needs_no_entry), entry in zip(syns, entries, strict=True):
            if needs_no_entry if entry is None else not entry.status & wire.SEEN_REPLY:
                ends = entry.source + entry.target + entry.source_port + entry.target_port if entry else syn.ends
                sender.send_packet(syn.packet(ends), ends, translated=segments.addresses_of(syn.ends)[1])
                repeated += 1
    return repeated
