"""Encodes and decodes conntrack entries: ctnetlink messages, and the records that gateways exchange. No I/O.

Only TCP and UDP in the default zone. A general netlink parser costs ten times as much per event, and that cost decides
whether a burst of flows overflows the event queue. Layouts: nfnetlink_conntrack.h, nf_conntrack_common.h.
"""

import re
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from functools import cache, lru_cache
from ipaddress import ip_network
from operator import itemgetter
from typing import Any, NamedTuple

from dataplane.netlink.wire import ACK, CREATE, DUMP, EXCLUSIVE, HEADER, REQUEST, attribute, error_code

TCP, UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
NEW, GET, DELETE = 0x100, 0x101, 0x102
"""IPCTNL_MSG_CT_*: create or update, read, delete. Kernel events are NEW or DELETE."""
ERROR, DONE = 2, 3
SEEN_REPLY, ASSURED, CONFIRMED, SEQ_ADJUST, OFFLOADED = 0x2, 0x4, 0x8, 0x40, 0x4000
ESTABLISHED, CLOSED = 3, 8
"""TCP states (enum tcp_conntrack); 4 to 8 are closing states."""

_FAMILY = struct.Struct("=BBH")
_ATTRIBUTE = struct.Struct("=HH")
_BODY = HEADER.size + _FAMILY.size
_NESTED = 0x8000
_ORIGINAL, _REPLY, _STATUS, _PROTOCOL_STATE, _NAT_SOURCE, _TIMEOUT, _NAT_TARGET, _ZONE = 1, 2, 3, 4, 6, 7, 13, 18
_MARK, _MARK_MASK, _FILTER = 8, 21, 25
_BY_PROTOCOL_AND_PORT = 0x8 | 0x20
"""CTA_FILTER_F_CTA_PROTO_NUM and CTA_FILTER_F_CTA_PROTO_DST_PORT"""
_TUPLES = {
    52: struct.Struct("=HHHHHH4sHH4sHHHHB3xHH2s2xHH2s2x"),
    76: struct.Struct("=HHHHHH16sHH16sHHHHB3xHH2s2xHH2s2x"),
}
"""The layout of a tuple attribute by its length, for IPv4 and IPv6. Other lengths have no ports, or a zone."""
_TUPLE_FORMS = {52: "12x4s4x4s8xB7x2s6x2s", 76: "12x16s4x16s8xB7x2s6x2s"}
_TUPLE_FIELDS = {
    _ORIGINAL: "source target protocol source_port target_port",
    _REPLY: "answering answered reply_protocol answering_port answered_port",
}
_NUMBER_FIELDS = {_STATUS: "status", _TIMEOUT: "timeout_s", _MARK: "mark"}
_MAX_LAYOUTS = 64
_VERSIONS = {4: 4, 16: 6}
"""The IP version by the length of an address."""
_PLACEHOLDER = b"\xfe\xfe"
"""The placeholder for two bytes of a request's template. No header or constant contains the pair."""
_new_tuple = tuple.__new__
"""Builds a Connection from a tuple of its fields, at a third of the cost of its constructor."""
_BE_LIBERAL, _SACK, _CLOSES = 0x8, 0x2, 0x4

RECORD = struct.Struct("!BBBBIII16s2s16s2s16s2s16s2s")
"""An entry between gateways: IP version, protocol, TCP state, edge, status, timeout, age, and both tuples.

`edge` is the number of the edge that replies go to, counted from 1; 0 if there is none.
"""
_RECORD_IPV4 = struct.Struct("!BBBBIII" + "4s12x2s" * 4)
AGE_LIVE, AGE_REPLICA = 0xFFFFFFFE, 0xFFFFFFFF
"""Special ages: a packet has just changed the entry; the sender has only a replica that no packet has used."""

CTA_STATUS, CTA_STATUS_MASK = 3, 26
"""The attributes that select entries by their status bits."""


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
    """Yield (type, port ID, content) per ctnetlink message: an entry, an errno, or None for an unsupported entry."""
    offset, end = 0, len(data)
    while offset + HEADER.size <= end:
        length, kind, _flags, _sequence, port = HEADER.unpack_from(data, offset)
        if length < HEADER.size or offset + length > end:
            return
        body = data[offset + HEADER.size : offset + length]
        if kind in (NEW, DELETE):
            yield kind, port, decode(body)
        elif kind in (ERROR, DONE) and len(body) >= 4:
            yield kind, port, error_code(body)
        offset += (length + 3) & ~3


def decode(body: bytes, offloaded: bool = False) -> Connection | None:
    """Parse the body of a ctnetlink reply into an entry, or return None if the flow is unsupported.

    The kernel gives no timeout and no TCP state for a flow in a flowtable. With `offloaded`, it counts as established.
    """
    flow = _connection(body, _FAMILY.size, len(body))
    if offloaded and flow is not None and flow.status & OFFLOADED and flow.protocol == TCP and not flow.state:
        return flow._replace(state=ESTABLISHED)
    return flow if flow is not None and (flow.protocol == TCP) == (flow.state > 0) else None


def event_key(data: bytes) -> bytes:
    """Return a conntrack event's first attribute, the raw original tuple, to identify its flow without parsing."""
    return data[_BODY : _BODY + data[_BODY]]


def event(data: bytes) -> Connection | None:
    """Parse a kernel conntrack event into an entry, or return None if the flow is unsupported.

    The TCP state is 0 if the kernel omitted it as unchanged.
    """
    return _connection(data, _BODY, len(data))


def _connection(data: bytes, offset: int, end: int) -> Connection | None:
    """Parse the attributes of a message. The kernel uses few layouts, so each is worked out only once."""
    for layout in _layouts.get(end - offset, ()):
        if layout.headers.unpack_from(data, offset) == layout.expected:
            break
    else:
        if end < offset or (new := _layout(data[offset:end])) is None:
            return None
        if len(_layouts) >= _MAX_LAYOUTS:
            _layouts.clear()
        layout, _layouts[end - offset] = new, (new, *_layouts.get(end - offset, ())[:_MAX_LAYOUTS])
    if layout.ordered is None:
        return None
    fields = layout.ordered((*layout.values.unpack_from(data, offset), 0))
    return _new_tuple(Connection, fields) if fields[0] in (TCP, UDP) else None


class _Layout(NamedTuple):
    """The positions of an entry's fields in all messages whose attribute `headers` unpack to `expected`."""

    headers: struct.Struct
    expected: tuple[int, ...]
    values: struct.Struct
    ordered: Callable[[tuple[Any, ...]], tuple[Any, ...]] | None
    """Picks the fields of a Connection from `values` and a final 0 for absent ones. None for an unsupported entry."""


_layouts: dict[int, tuple[_Layout, ...]] = {}
"""By the length of the attributes."""


def _layout(attributes: bytes) -> _Layout | None:
    """Work out the layout of a message's attributes. Returns None if they are malformed."""
    offset, headers, values, supported = 0, "!", "!", True
    names: list[str] = []
    while offset + 4 <= len(attributes):
        length, kind = _ATTRIBUTE.unpack_from(attributes, offset)
        kind &= ~_NESTED
        if length < 4 or offset + length > len(attributes):
            return None
        fields, form = "", ""
        if kind in _TUPLE_FIELDS and length in _TUPLE_FORMS:
            fields, form = _TUPLE_FIELDS[kind], _TUPLE_FORMS[length]
        elif kind in _NUMBER_FIELDS and length == 8:
            fields, form = _NUMBER_FIELDS[kind], "4xI"
        elif kind == _PROTOCOL_STATE and length > 12:
            fields, form = "state", "12xB"
        supported = supported and kind != _ZONE
        size = min((length + 3) & ~3, len(attributes) - offset)
        names += fields.split()
        headers += f"I{size - 4}x"
        values += f"{form}{size - struct.calcsize('!' + form)}x"
        offset += size
    ordered = None
    if supported and "source" in names and "answering" in names:
        ordered = itemgetter(*(names.index(name) if name in names else -1 for name in Connection._fields))
    return _Layout(struct.Struct(headers), struct.unpack_from(headers, attributes), struct.Struct(values), ordered)


def _tuple(kind: int, protocol: int, source: bytes, source_port: bytes, target: bytes, target_port: bytes) -> bytes:
    size = len(source)
    first = 1 if size == 4 else 3
    layout = _TUPLES[52 if size == 4 else 76]
    ends = (4 + 2 * (4 + size), _NESTED | 1, 4 + size, first, source, 4 + size, first + 1, target)
    ports = (28, _NESTED | 2, 5, 1, protocol, 6, 2, source_port, 6, 3, target_port)
    return layout.pack(layout.size, _NESTED | kind, *ends, *ports)


def _translation(kind: int, address: bytes, port: bytes) -> bytes:
    """Encode a ctnetlink NAT attribute that maps a flow to exactly this address and port."""
    lowest, highest = (1, 2) if len(address) == 4 else (4, 5)
    ports = attribute(_NESTED | 3, attribute(1, port) + attribute(2, port))
    return attribute(_NESTED | kind, attribute(lowest, address) + attribute(highest, address) + ports)


def with_sequence(request: bytes, sequence: int) -> bytes:
    """Return a netlink request with `sequence` set and ACK cleared, so the kernel sends only data or an error."""
    length, kind, flags, _, port = HEADER.unpack_from(request)
    return HEADER.pack(length, kind, flags & ~ACK, sequence, port) + request[HEADER.size :]


def message(kind: int, flags: int, version: int, body: bytes) -> bytes:
    """Encode a ctnetlink request with the attributes in `body`. `version` is the IP version, or 0 for both."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6 if version == 6 else socket.AF_UNSPEC
    return HEADER.pack(HEADER.size + 4 + len(body), kind, REQUEST | flags, 0, 0) + _FAMILY.pack(family, 0, 0) + body


def _template(request: bytes) -> bytes:
    """Turn a request that was encoded with placeholders into a format for `%`, with one `%b` for each of them.

    Filling it in costs a fifth of encoding the request.
    """
    return re.sub(b"(?:%b)+" % re.escape(_PLACEHOLDER), b"%b", request.replace(b"%", b"%%"))


def _placeholders(protocol: int, address_bytes: int) -> tuple[int, bytes, bytes, bytes, bytes]:
    address, port = _PLACEHOLDER * (address_bytes // 2), _PLACEHOLDER
    return protocol, address, port, address, port


def dumping(filters: bytes = b"") -> bytes:
    """Encode a ctnetlink request for all conntrack entries that match the attributes in `filters`."""
    return message(GET, DUMP, 0, filters)


def dumping_port(version: int, protocol: int, port: int) -> bytes:
    """Encode a ctnetlink request for the entries with this original destination port. Linux before 5.8 sends all."""
    ports = attribute(_NESTED | 2, attribute(1, bytes([protocol])) + attribute(3, port.to_bytes(2)))
    flags = attribute(1, struct.pack("=I", _BY_PROTOCOL_AND_PORT))
    return message(GET, DUMP, version, attribute(_NESTED | _ORIGINAL, ports) + attribute(_NESTED | _FILTER, flags))


def get_request(flow: Connection) -> bytes:
    """Encode a ctnetlink request that looks up a conntrack entry by its original tuple."""
    return _tuple_template(GET, _ORIGINAL, flow[0], len(flow[1])) % (flow[1], flow[3], flow[2], flow[4])


def delete_requests(flow: Connection) -> tuple[bytes, bytes]:
    """Encode two ctnetlink delete requests for an entry: the first by original tuple, the second by reply tuple."""
    return (
        _tuple_template(DELETE, _ORIGINAL, flow[0], len(flow[1])) % (flow[1], flow[3], flow[2], flow[4]),
        _tuple_template(DELETE, _REPLY, flow[0], len(flow[1])) % (flow[5], flow[7], flow[6], flow[8]),
    )


@cache
def _tuple_template(kind: int, direction: int, protocol: int, address_bytes: int) -> bytes:
    body = _tuple(direction, *_placeholders(protocol, address_bytes))
    return _template(message(kind, ACK, _VERSIONS[address_bytes], body))


def create_request(flow: Connection) -> bytes:
    """Encode a ctnetlink request that creates the entry. The kernel returns EEXIST if either tuple is in use.

    It sets the mark, or a reply that arrives before any request would leave by the gateway's default route.
    """
    protocol, source, source_port, target, target_port, backend, backend_port, public, public_port = flow[:9]
    state, status, timeout_s, mark = flow[9:]
    values = [source, target, source_port, target_port, target, source, target_port, source_port, timeout_s.to_bytes(4)]
    if source_nat := public != source or public_port != source_port:
        values += public, public, public_port, public_port
    if target_nat := backend != target or backend_port != target_port:
        values += backend, backend, backend_port, backend_port
    if mark:
        values.append(mark.to_bytes(4))
    return _create_template(protocol, len(source), state, status, source_nat, target_nat, mark != 0) % tuple(values)


@lru_cache(maxsize=1024)
def _create_template(
    protocol: int, size: int, state: int, status: int, source_nat: bool, target_nat: bool, mark: bool
) -> bytes:
    ends = _placeholders(protocol, size)
    body = _tuple(_ORIGINAL, *ends) + _tuple(_REPLY, *ends) + _state_attributes(state, status)
    body += _translation(_NAT_SOURCE, *ends[1:3]) if source_nat else b""
    body += _translation(_NAT_TARGET, *ends[1:3]) if target_nat else b""
    body += attribute(_MARK, _PLACEHOLDER * 2) if mark else b""
    return _template(message(NEW, ACK | CREATE | EXCLUSIVE, _VERSIONS[size], body))


def update_request(flow: Connection, mask: int) -> bytes:
    """Encode a ctnetlink request that updates an entry's state, its timeout, and its mark bits under `mask`."""
    values = (flow[1], flow[3], flow[2], flow[4], flow.timeout_s.to_bytes(4))
    marks = (flow.mark.to_bytes(4), mask.to_bytes(4)) if flow.mark else ()
    return _update_template(flow[0], len(flow[1]), flow.state, flow.status, flow.mark != 0) % (values + marks)


@lru_cache(maxsize=1024)
def _update_template(protocol: int, size: int, state: int, status: int, mark: bool) -> bytes:
    body = _tuple(_ORIGINAL, *_placeholders(protocol, size)) + _state_attributes(state, status)
    body += attribute(_MARK, _PLACEHOLDER * 2) + attribute(_MARK_MASK, _PLACEHOLDER * 2) if mark else b""
    return _template(message(NEW, ACK, _VERSIONS[size], body))


def clear_mark_request(flow: Connection, mask: int) -> bytes:
    """Encode a ctnetlink request that clears an entry's mark bits under `mask`, and changes nothing else."""
    marks = attribute(_MARK, bytes(4)) + attribute(_MARK_MASK, mask.to_bytes(4))
    return message(NEW, ACK, _VERSIONS[len(flow.source)], _tuple(_ORIGINAL, *flow.key) + marks)


def _state_attributes(tcp_state: int, status: int) -> bytes:
    body = attribute(_STATUS, struct.pack("!I", status | CONFIRMED))
    body += attribute(_TIMEOUT, _PLACEHOLDER * 2)
    if not tcp_state:
        return body
    # TCP windows are not replicated, so the kernel must not check them.
    flags = bytes([_BE_LIBERAL | _SACK | (_CLOSES if tcp_state > ESTABLISHED else 0)] * 2)
    state = attribute(1, bytes([tcp_state])) + attribute(4, flags) + attribute(5, flags)
    return body + attribute(_NESTED | _PROTOCOL_STATE, attribute(_NESTED | 1, state))


def pack(age_s: int, one: Connection, mask: int) -> bytes:
    """Encode a conntrack entry as a record for a peer gateway.

    `age_s` is the seconds since its last packet, or AGE_LIVE (a packet has just changed it), or AGE_REPLICA (an unused
    replica). `mask` selects the mark bits that identify the edge that the flow came through.
    """
    protocol, a, b, c, d, e, f, g, h, state, status, timeout_s, mark = one
    edge, status = (mark & mask) // _lowest_bit(mask) & 0xFF, status & (SEEN_REPLY | ASSURED)
    return RECORD.pack(_VERSIONS[len(a)], protocol, state, edge, status, timeout_s, age_s, a, b, c, d, e, f, g, h)


def _lowest_bit(mask: int) -> int:
    """Return the lowest set bit of `mask` (1 if none), the factor between an edge's number and its conntrack mark.

    Peers exchange edge numbers rather than marks, because their masks may differ.
    """
    return mask & -mask or 1


def unpack(data: bytes, mask: int) -> Iterable[tuple[int, Connection]]:
    """Decode a peer's records into (age, entry) pairs. Raises ValueError if any is malformed."""
    if len(data) % RECORD.size:
        raise ValueError(f"{len(data)} bytes is not a multiple of the record size, {RECORD.size}")
    found, lowest = [], _lowest_bit(mask)
    for offset in range(0, len(data), RECORD.size):
        record = (_RECORD_IPV4 if data[offset] == 4 else RECORD).unpack_from(data, offset)
        version, protocol, state, edge, status, timeout_s, age_s, a, b, c, d, e, f, g, h = record
        if version not in (4, 6) or protocol not in (TCP, UDP) or state > CLOSED + 1:
            raise ValueError(f"version {version}, protocol {protocol}, state {state}")
        if status & ~(SEEN_REPLY | ASSURED) or (protocol == TCP) != (state > 0):
            raise ValueError(f"status {status:#x}, state {state} of protocol {protocol}")
        mark = edge * lowest
        mark = mark if mark & mask == mark else 0  # our mask is too narrow for that edge
        flow = _new_tuple(Connection, (protocol, a, b, c, d, e, f, g, h, state, status, timeout_s, mark))
        found.append((age_s, flow))
    return found


class PrefixSet:
    """A set of IP prefixes that is searched by packed address, with one lookup per prefix length."""

    def __init__(self, prefixes: Iterable[str]) -> None:
        self._networks: dict[int, dict[int, set[int]]] = {4: {}, 16: {}}
        for network in map(ip_network, prefixes):
            by_mask = self._networks[network.max_prefixlen // 8]
            by_mask.setdefault(int(network.netmask), set()).add(int(network.network_address))

    def __contains__(self, address: bytes) -> bool:
        for mask, networks in self._networks[len(address)].items():
            if int.from_bytes(address) & mask in networks:
                return True
        return False
