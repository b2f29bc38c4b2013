"""Encodes and decodes conntrack entries: ctnetlink messages, and the records that gateways exchange. No I/O.

Only TCP and UDP in the default zone. A general netlink parser costs ten times as much per event, and that cost decides
whether a burst of flows overflows the event queue. Layouts: nfnetlink_conntrack.h, nf_conntrack_common.h.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
NEW, GET, DELETE = 0x100, 0x101, 0x102
"""IPCTNL_MSG_CT_*: create or update, read, delete. Kernel events are NEW or DELETE."""
ERROR, DONE = 2, 3
REQUEST, ACK, EXCLUSIVE, CREATE, DUMP = 0x1, 0x4, 0x200, 0x400, 0x300
SEEN_REPLY, ASSURED, CONFIRMED, SEQ_ADJUST = 0x2, 0x4, 0x8, 0x40
ESTABLISHED, CLOSED = 3, 8
"""TCP states (enum tcp_conntrack); 4 to 8 are closing states."""

HEADER = struct.Struct("=IHHII")
_FAMILY = struct.Struct("=BBH")
_ATTRIBUTE = struct.Struct("=HH")
_BODY = HEADER.size + _FAMILY.size
_NESTED = 0x8000
_ORIGINAL, _REPLY, _STATUS, _PROTOCOL_STATE, _NAT_SOURCE, _TIMEOUT, _NAT_TARGET, _ZONE = 1, 2, 3, 4, 6, 7, 13, 18
_MARK, _MARK_MASK = 8, 21
_TUPLES = {
    52: struct.Struct("=HHHHHH4sHH4sHHHHB3xHH2s2xHH2s2x"),
    76: struct.Struct("=HHHHHH16sHH16sHHHHB3xHH2s2xHH2s2x"),
}
"""The layout of a tuple attribute by its length, for IPv4 and IPv6. Other lengths have no ports, or a zone."""
_BE_LIBERAL, _SACK, _CLOSES = 0x8, 0x2, 0x4

RECORD = struct.Struct("!BBBBIII16s2s16s2s16s2s16s2s")
"""An entry between gateways: IP version, protocol, TCP state, edge, status, timeout, age, and both tuples.

`edge` is the number of the edge that replies go to, counted from 1; 0 if there is none.
"""
NEWS, COPY = 0xFFFFFFFE, 0xFFFFFFFF
"""Special ages: a packet has just changed the entry; the sender has only a replica that no packet has used."""


class Connection(NamedTuple):
    """A conntrack entry, with addresses and ports in network byte order.

    The original tuple goes from `source` to `target`, the reply tuple from `answering` to `answered`.
    """

    protocol: int
    source: bytes
    source_port: bytes
    target: bytes
    target_port: bytes
    answering: bytes
    answering_port: bytes
    answered: bytes
    answered_port: bytes
    state: int
    status: int
    timeout_s: int
    mark: int = 0
    """The conntrack mark; the bits under our mask identify the edge."""

    @property
    def key(self) -> tuple[int, bytes, bytes, bytes, bytes]:
        """The IP protocol and the original (pre-NAT) addresses and ports, which together identify the flow."""
        return self[:5]

    @property
    def translated(self) -> tuple[bytes, bytes, bytes, bytes]:
        """The reply tuple, which holds the result of NAT."""
        return self[5:9]


def parse(data: bytes) -> Iterator[tuple[int, int, Connection | int | None]]:
    """Yield (type, port ID, content) per ctnetlink message.

    The content is a conntrack entry, an errno, or None for an unsupported entry.
    """
    offset, end = 0, len(data)
    while offset + HEADER.size <= end:
        length, kind, _flags, _sequence, port = HEADER.unpack_from(data, offset)
        if length < HEADER.size or offset + length > end:
            return
        body = offset + HEADER.size
        if kind in (NEW, DELETE):
            one = _connection(data, body + _FAMILY.size, offset + length)
            yield kind, port, one if one is not None and (one.protocol == TCP) == (one.state > 0) else None
        elif kind in (ERROR, DONE) and length >= HEADER.size + 4:
            yield kind, port, -int.from_bytes(data[body : body + 4], "little", signed=True)
        offset += (length + 3) & ~3


def event_key(data: bytes) -> bytes:
    """Return a conntrack event's first attribute, the raw original tuple, to identify its flow without parsing."""
    return data[_BODY : _BODY + data[_BODY]]


def event(data: bytes) -> Connection | None:
    """Parse a kernel conntrack event into an entry, or return None if the flow is unsupported.

    The TCP state is 0 if the kernel omitted it as unchanged.
    """
    return _connection(data, _BODY, len(data))


def _connection(data: bytes, offset: int, end: int) -> Connection | None:
    ends: dict[int, tuple[int, bytes, bytes, bytes, bytes]] = {}
    state = status = timeout_s = mark = 0
    while offset + 4 <= end:
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        kind &= ~_NESTED
        if length < 4 or offset + length > end or kind == _ZONE:
            return None
        if 0 < kind <= _REPLY:
            layout = _TUPLES.get(length)
            if layout is None:
                return None
            found = layout.unpack_from(data, offset)
            ends[kind] = (found[14], found[6], found[17], found[9], found[20])
        elif kind == _STATUS:
            status = int.from_bytes(data[offset + 4 : offset + 8])
        elif kind == _TIMEOUT:
            timeout_s = int.from_bytes(data[offset + 4 : offset + 8])
        elif kind == _MARK:
            mark = int.from_bytes(data[offset + 4 : offset + 8])
        elif kind == _PROTOCOL_STATE and length > 12:
            state = data[offset + 12]
        offset += (length + 3) & ~3
    if len(ends) != 2 or ends[_ORIGINAL][0] not in (TCP, UDP):
        return None
    return Connection(*ends[_ORIGINAL], *ends[_REPLY][1:], state, status, timeout_s, mark)


def _attribute(kind: int, data: bytes) -> bytes:
    return _ATTRIBUTE.pack(len(data) + 4, kind) + data + bytes(-len(data) % 4)


def _tuple(kind: int, protocol: int, source: bytes, source_port: bytes, target: bytes, target_port: bytes) -> bytes:
    size = len(source)
    first = 1 if size == 4 else 3
    layout = _TUPLES[52 if size == 4 else 76]
    ends = (4 + 2 * (4 + size), _NESTED | 1, 4 + size, first, source, 4 + size, first + 1, target)
    ports = (28, _NESTED | 2, 5, 1, protocol, 6, 2, source_port, 6, 3, target_port)
    return layout.pack(layout.size, _NESTED | kind, *ends, *ports)


def _translation(kind: int, address: bytes, port: bytes) -> bytes:
    """Encode a ctnetlink NAT attribute that maps a flow to exactly this address and port."""
    return port.join(_translation_template(kind, address))


@lru_cache(maxsize=4096)
def _translation_template(kind: int, address: bytes) -> tuple[bytes, bytes, bytes]:
    """Encode a ctnetlink NAT attribute for `address` as three pieces, to be joined with the port number."""
    lowest, highest = (1, 2) if len(address) == 4 else (4, 5)
    ports = _attribute(_NESTED | 3, _attribute(1, bytes(2)) + _attribute(2, bytes(2)))
    data = _attribute(_NESTED | kind, _attribute(lowest, address) + _attribute(highest, address) + ports)
    return data[:-12], data[-10:-4], data[-2:]


def numbered(request: bytes, sequence: int) -> bytes:
    """Return a netlink request with `sequence` set and ACK cleared, so the kernel sends only data or an error."""
    length, kind, flags, _, port = HEADER.unpack_from(request)
    return HEADER.pack(length, kind, flags & ~ACK, sequence, port) + request[HEADER.size :]


def message(kind: int, flags: int, version: int, body: bytes) -> bytes:
    """Encode a ctnetlink request with the attributes in `body`. `version` is the IP version, or 0 for both."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6 if version == 6 else socket.AF_UNSPEC
    return HEADER.pack(HEADER.size + 4 + len(body), kind, REQUEST | flags, 0, 0) + _FAMILY.pack(family, 0, 0) + body


def _version(address: bytes) -> int:
    return 4 if len(address) == 4 else 6


def reading(one: Connection) -> bytes:
    """Encode a ctnetlink request that looks up a conntrack entry by its original tuple."""
    return message(GET, ACK, _version(one.source), _tuple(_ORIGINAL, *one.key))


def deleting(one: Connection) -> tuple[bytes, bytes]:
    """Encode two ctnetlink delete requests for an entry: the first by original tuple, the second by reply tuple."""
    version = _version(one.source)
    return (
        message(DELETE, ACK, version, _tuple(_ORIGINAL, *one.key)),
        message(DELETE, ACK, version, _tuple(_REPLY, one.protocol, *one.translated)),
    )


def creating(one: Connection) -> bytes:
    """Encode a ctnetlink request that creates the entry. The kernel returns EEXIST if either tuple is in use.

    It sets the mark, or a reply that arrives before any request would leave by the gateway's default route.
    """
    plain = _tuple(_REPLY, one.protocol, one.target, one.target_port, one.source, one.source_port)
    body = _tuple(_ORIGINAL, *one.key) + plain + _state_attributes(one.state, one.status, one.timeout_s)
    if (one.answered, one.answered_port) != (one.source, one.source_port):
        body += _translation(_NAT_SOURCE, one.answered, one.answered_port)
    if (one.answering, one.answering_port) != (one.target, one.target_port):
        body += _translation(_NAT_TARGET, one.answering, one.answering_port)
    if one.mark:
        body += _attribute(_MARK, struct.pack("!I", one.mark))
    return message(NEW, ACK | CREATE | EXCLUSIVE, _version(one.source), body)


def changing(one: Connection, mask: int) -> bytes:
    """Encode a ctnetlink request that updates an entry's state, its timeout, and its mark bits under `mask`."""
    body = _tuple(_ORIGINAL, *one.key) + _state_attributes(one.state, one.status, one.timeout_s)
    if one.mark:
        body += _attribute(_MARK, struct.pack("!I", one.mark)) + _attribute(_MARK_MASK, struct.pack("!I", mask))
    return message(NEW, ACK, _version(one.source), body)


@lru_cache(maxsize=4096)
def _state_attributes(tcp_state: int, status: int, timeout_s: int) -> bytes:
    body = _attribute(_STATUS, struct.pack("!I", status | CONFIRMED))
    body += _attribute(_TIMEOUT, struct.pack("!I", timeout_s))
    if not tcp_state:
        return body
    # TCP windows are not replicated, so the kernel must not check them.
    flags = bytes([_BE_LIBERAL | _SACK | (_CLOSES if tcp_state > ESTABLISHED else 0)] * 2)
    state = _attribute(1, bytes([tcp_state])) + _attribute(4, flags) + _attribute(5, flags)
    return body + _attribute(_NESTED | _PROTOCOL_STATE, _attribute(_NESTED | 1, state))


def pack(age_s: int, one: Connection, mask: int) -> bytes:
    """Encode a conntrack entry as a record for a peer gateway.

    `age_s` is the seconds since its last packet, or NEWS (a packet has just changed it), or COPY (an unused replica).
    `mask` selects the mark bits that identify the edge that the flow came through.
    """
    edge, status = (one.mark & mask) // _lowest(mask) & 0xFF, one.status & (SEEN_REPLY | ASSURED)
    return RECORD.pack(_version(one.source), one.protocol, one.state, edge, status, one.timeout_s, age_s, *one[1:9])


def _lowest(mask: int) -> int:
    """Return the lowest set bit of `mask` (1 if none), the factor between an edge's number and its conntrack mark.

    Peers exchange edge numbers rather than marks, because their masks may differ.
    """
    return mask & -mask or 1


def unpack(data: bytes, mask: int) -> Iterable[tuple[int, Connection]]:
    """Decode a peer's records into (age, entry) pairs. Raises ValueError if any is malformed."""
    if len(data) % RECORD.size:
        raise ValueError(f"{len(data)} bytes is not a multiple of the record size, {RECORD.size}")
    found = []
    for version, protocol, state, edge, status, timeout_s, age_s, *ends in RECORD.iter_unpack(data):
        if version not in (4, 6) or protocol not in (TCP, UDP) or state > CLOSED + 1:
            raise ValueError(f"version {version}, protocol {protocol}, state {state}")
        if status & ~(SEEN_REPLY | ASSURED) or (protocol == TCP) != (state > 0):
            raise ValueError(f"status {status:#x}, state {state} of protocol {protocol}")
        if version == 4:
            ends[::2] = ends[0][:4], ends[2][:4], ends[4][:4], ends[6][:4]
        mark = edge * _lowest(mask)
        mark = mark if mark & mask == mark else 0  # our mask is too narrow for that edge
        found.append((age_s, Connection._make((protocol, *ends, state, status, timeout_s, mark))))
    return found
