"""Sends and watches the TCP segments of connections that are not this host's. Needs CAP_NET_RAW; raises OSError.

A connection's *ends* are packed as in its packets: the source and destination address, then the two ports. That takes
a tenth of the memory of a conntrack entry, which matters when a failover loses all connections of an edge.
"""

import socket
import struct
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, suppress
from typing import NamedTuple

from dataplane.conntrack import query, wire
from dataplane.host import socket_filter as bpf
from dataplane.host.sockets import set_receive_buffer
from dataplane.probe.icmp import checksum

SYN, RST, ACK = 0x02, 0x04, 0x10
IPV4_ENDS, IPV6_ENDS = 12, 36
"""The length of a connection's ends."""

_TCP = struct.Struct("!4sIIBBHH2x")
_IPV4, _IPV6 = struct.Struct("!BxH2xHBB2x"), struct.Struct("!IHBB")
_DONT_FRAGMENT, _HOPS, _WINDOW = 0x4000, 64, 512
_IP_PKTINFO, _IPV6_FREEBIND, _ETH_P_ALL = 8, 78, 3
_HEADERS_BYTES, _BUFFER_BYTES, _MAX_FILTERED = 80, 4 << 20, 100


def addresses_of(ends: bytes) -> tuple[bytes, bytes]:
    size = len(ends) // 2 - 2
    return ends[:size], ends[size:-4]


def reverse(ends: bytes) -> bytes:
    """Return the ends of the connection's other direction."""
    source, target = addresses_of(ends)
    return target + source + ends[-2:] + ends[-4:-2]


def packet(ends: bytes, flags: int, sequence: int = 0) -> bytes:
    """Build the IP packet of a segment without data or options."""
    addresses, ports, length = ends[:-4], ends[-4:], _TCP.size

    def segment(sum_: int) -> bytes:
        return _TCP.pack(ports, sequence, 0, length // 4 << 4, flags, _WINDOW, sum_)

    if len(ends) == IPV4_ENDS:  # the kernel adds the header's checksum
        header = _IPV4.pack(0x45, 20 + length, _DONT_FRAGMENT, _HOPS, socket.IPPROTO_TCP)
    else:
        header = _IPV6.pack(6 << 28, length, socket.IPPROTO_TCP, _HOPS)
    pseudo_header = addresses + struct.pack("!HH", socket.IPPROTO_TCP, length)
    return header + addresses + segment(checksum(pseudo_header + segment(0)))


class SegmentSender(ExitStack):
    """Sends segments from any address, with the packet mark `mark`. They pass the host's output chains."""

    def __init__(self, mark: int = 0) -> None:
        super().__init__()
        self._mark = mark
        self._sockets: dict[socket.AddressFamily, socket.socket] = {}

    def send(self, ends: bytes, flags: int, sequence: int = 0, translated: bytes = b"") -> None:
        """Send a segment. One that has no route, or that a firewall drops, counts as lost on the way.

        `translated` is the address to which conntrack will redirect it, since its own destination may have no route.
        """
        self.send_packet(packet(ends, flags, sequence), ends, translated)

    def send_packet(self, data: bytes, ends: bytes, translated: bytes = b"") -> None:
        """Like `send`, for a whole IP packet with these `ends`."""
        source, target = addresses_of(ends)
        if len(ends) == IPV4_ENDS:
            family, origin = socket.AF_INET, (socket.IPPROTO_IP, _IP_PKTINFO, bytes(4) + source + bytes(4))
        else:
            family, origin = socket.AF_INET6, (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, source + bytes(4))
        sock = self._sockets.get(family) or self._open(family)
        # With the source address, the policy rules of a host with several uplinks apply.
        control = [] if translated else [origin]
        with suppress(OSError):
            sock.sendmsg([data], control, 0, (socket.inet_ntop(family, translated or target), 0))

    def _open(self, family: socket.AddressFamily) -> socket.socket:
        # Policy rules do not take the packets of IPPROTO_RAW for TCP, so an edge's reset guard lets them pass.
        sock = self.enter_context(socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, struct.pack("=I", self._mark))
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
        self._sockets[family] = sock
        return sock


class AckTap(ExitStack):
    """Gets the headers of the packets that pass the interface `device`. Keep it only for seconds: it slows them all."""

    def __init__(self, device: str) -> None:
        super().__init__()
        with ExitStack() as on_error:
            sock = on_error.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            self._socket = sock
            self.watch(())
            set_receive_buffer(sock, _BUFFER_BYTES)
            sock.bind((device, _ETH_P_ALL))
            self.push(on_error.pop_all())

    def watch(self, sources: Collection[bytes]) -> None:
        """Let the kernel discard most packets that are not from these addresses, such as other pools' traffic."""
        accept = (bpf.RETURN, 0, 0, _HEADERS_BYTES)
        code: list[bpf.Instruction] = []
        for source in sources:
            last_word = bpf.NETWORK_HEADER + (12 if len(source) == 4 else 20)
            code += [(bpf.LOAD_4, 0, 0, last_word), (bpf.IS, 0, 1, int.from_bytes(source[-4:])), accept]
        bpf.attach(self._socket, [accept] if len(sources) > _MAX_FILTERED else [*code, (bpf.RETURN, 0, 0, bpf.NOTHING)])

    def read(self, limit: int) -> Iterator[tuple[bytes, int]]:
        """Yield the ends and the acknowledgement number of the ACKs among the next `limit` packets."""
        with suppress(BlockingIOError):
            for _ in range(limit):
                data = self._socket.recv(_HEADERS_BYTES)
                if data[0] >> 4 == 4:
                    protocol, addresses, segment = data[9], data[12:20], data[(data[0] & 0x0F) * 4 :]
                else:
                    protocol, addresses, segment = data[6], data[8:40], data[40:]
                if protocol == socket.IPPROTO_TCP and len(segment) >= _TCP.size:
                    ports, _, acknowledged, _, flags, *_ = _TCP.unpack_from(segment)
                    if flags & (SYN | RST | ACK) == ACK:
                        yield addresses + ports, acknowledged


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


def parse_syn(packet: bytes) -> Syn | None:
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


def repeat_syn(syns: Sequence[tuple[Syn, bool]]) -> int:
    """Send those SYNs again that conntrack has seen no answer to, and return their number.

    Each comes with whether it may be sent if conntrack does not know it.

    The SYN passes conntrack and the rules that choose its gateway, but no list or limit. So where conntrack runs, it is
    sent only if it has an entry, which the kernel keeps only for a packet that every filter has let through.
    """
    repeated = 0
    with SegmentSender() as sender:
        entries = query.find_tcp([reverse(syn.ends) for syn, _ in syns])
        for (syn, needs_no_entry), entry in zip(syns, entries, strict=True):
            if needs_no_entry if entry is None else not entry.status & wire.SEEN_REPLY:
                ends = entry.source + entry.target + entry.source_port + entry.target_port if entry else syn.ends
                sender.send_packet(syn.packet(ends), ends, translated=addresses_of(syn.ends)[1])
                repeated += 1
    return repeated
