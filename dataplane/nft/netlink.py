"""The nftables netlink protocol (linux/netfilter/nf_tables.h): its numbers, dumps, transactions and events.

A table is named with its family, as in ``inet bgplb``. Functions block, and raise KernelError.
"""

import errno
import struct
from collections.abc import Iterator, Mapping
from contextlib import closing
from enum import IntEnum
from typing import NamedTuple

from dataplane.errors import KernelRefused, suppress_errno
from dataplane.netlink import wire
from dataplane.netlink.transport import NETLINK_NETFILTER, NetlinkSocket, kernel_error

EVENT_GROUP = 7
_SUBSYSTEM, _BATCH_BEGIN, _BATCH_END = 10, 16, 17
_FAMILIES = {"inet": 1, "ip": 2, "arp": 3, "netdev": 5, "bridge": 7, "ip6": 10}
_FAMILY_NAMES = {number: name for name, number in _FAMILIES.items()}
_HEADER_BYTES = 4

Fields = dict[int, bytes]


class Message(IntEnum):
    NEW_TABLE = _SUBSYSTEM << 8 | 0
    GET_TABLE = _SUBSYSTEM << 8 | 1
    DELETE_TABLE = _SUBSYSTEM << 8 | 2
    GET_CHAIN = _SUBSYSTEM << 8 | 4
    GET_RULE = _SUBSYSTEM << 8 | 7
    GET_SET = _SUBSYSTEM << 8 | 10
    NEW_ELEMENTS = _SUBSYSTEM << 8 | 12
    GET_ELEMENTS = _SUBSYSTEM << 8 | 13
    DELETE_ELEMENTS = _SUBSYSTEM << 8 | 14
    NEW_GENERATION = _SUBSYSTEM << 8 | 15
    GET_GENERATION = _SUBSYSTEM << 8 | 16
    GET_OBJECT = _SUBSYSTEM << 8 | 19
    GET_FLOWTABLE = _SUBSYSTEM << 8 | 23


class Attr:
    """Attribute types. The first word says in which message or attribute they occur; `TABLE` is first in all."""

    TABLE, TABLE_FLAGS, TABLE_HANDLE = 1, 2, 4
    CHAIN_HANDLE, CHAIN_NAME, CHAIN_HOOK, CHAIN_POLICY = 2, 3, 4, 5
    RULE_CHAIN, RULE_HANDLE, RULE_EXPRESSIONS = 2, 3, 4
    SET_NAME, SET_FLAGS, SET_USERDATA, SET_HANDLE = 2, 3, 13, 16
    LIST_ELEMENT, LIST_SET, LIST_ELEMENTS = 1, 2, 3
    ELEMENT_KEY, ELEMENT_DATA, ELEMENT_FLAGS, ELEMENT_EXPIRATION, ELEMENT_EXPRESSION = 1, 2, 3, 5, 7
    DATA_VALUE = 1
    EXPRESSION_NAME, EXPRESSION_DATA = 1, 2
    OBJECT_NAME, OBJECT_TYPE, OBJECT_DATA, OBJECT_HANDLE = 2, 3, 4, 6
    COUNTER_BYTES, COUNTER_PACKETS = 1, 2
    GENERATION_ID, GENERATION_PID, GENERATION_PROGRAM = 1, 2, 3


SET_ANONYMOUS, SET_TIMEOUT, SET_DYNAMIC = 0x1, 0x10, 0x20
COUNTER = b"counter\0"
"""The name of the counter expression."""
_COUNTER_OBJECT = (1).to_bytes(4)


def connect(namespace: str | None = None) -> closing[NetlinkSocket]:
    """Return a context manager for a socket. Closing one waits for a running transaction, so pollers keep theirs."""
    return closing(NetlinkSocket(NETLINK_NETFILTER, namespace))


def fields_of(data: bytes) -> Fields:
    """Return the attributes that are nested in one."""
    return dict(wire.attributes(data, 0))


def text(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")


def string(value: str) -> bytes:
    return f"{value}\0".encode()


def _address(table: str) -> tuple[bytes, Fields]:
    """Return the header and the attribute that select `table`, or all tables if it is empty."""
    family, _, name = table.partition(" ")
    return struct.pack("Bxxx", _FAMILIES[family] if table else 0), {Attr.TABLE: string(name)} if table else {}


def ask(sock: NetlinkSocket, kind: Message, table: str, fields: Mapping[int, bytes], flags: int = 0) -> list[bytes]:
    """Send one request about `table`, and return the bodies of the replies."""
    header, selector = _address(table)
    return sock.ask(kind, header, {**selector, **fields}, flags)


def generation(sock: NetlinkSocket) -> bytes:
    """Return the ID of the ruleset, a big-endian number that each transaction on any table raises by one."""
    return fields_of(ask(sock, Message.GET_GENERATION, "", {})[0][_HEADER_BYTES:])[Attr.GENERATION_ID]


def dump(sock: NetlinkSocket, kind: Message, table: str = "") -> list[tuple[str, Fields]]:
    """Return (table, attributes) for each object of one kind: in `table`, which may be missing, or else in all."""
    bodies: list[bytes] = []
    with suppress_errno(errno.ENOENT):
        bodies = ask(sock, kind, table, {}, wire.DUMP)
    found = []
    for body in bodies:
        fields = fields_of(body[_HEADER_BYTES:])
        owner = f"{_FAMILY_NAMES[body[0]]} {text(fields[Attr.TABLE])}"
        if table in ("", owner):  # dumps of tables and chains ignore the name
            found.append((owner, fields))
    return found


def objects(sock: NetlinkSocket, kind: Message, table: str) -> list[Fields]:
    """Return the attributes of a table's objects of one kind."""
    return [fields for _, fields in dump(sock, kind, table)]


def element_lists(sock: NetlinkSocket, table: str, name: str) -> list[bytes]:
    """Return the messages that list a set's elements, for `elements_in`. Raises KernelRefused if it is missing."""
    return ask(sock, Message.GET_ELEMENTS, table, {Attr.LIST_SET: string(name)}, wire.DUMP)


def elements_in(message: bytes) -> bytes:
    """Return the sequence of attributes, one for each element, in a message of `element_lists`."""
    return fields_of(message[_HEADER_BYTES:]).get(Attr.LIST_ELEMENTS, b"")


def elements(sock: NetlinkSocket, table: str, name: str) -> Iterator[Fields]:
    """Yield the attributes of each element of a set. Raises KernelRefused if it is missing."""
    for message in element_lists(sock, table, name):
        yield from (fields_of(element) for _, element in wire.attributes(elements_in(message), 0))


def key_attribute(key: bytes) -> bytes:
    """Encode the key of a set element."""
    return wire.attribute(Attr.ELEMENT_KEY, wire.attribute(Attr.DATA_VALUE, key))


def has_element(sock: NetlinkSocket, table: str, name: str, key: bytes) -> bool:
    """Return whether a set exists and has an element with that key."""
    fields = {Attr.LIST_SET: string(name), Attr.LIST_ELEMENTS: wire.attribute(Attr.LIST_ELEMENT, key_attribute(key))}
    replies: list[bytes] = []
    with suppress_errno(errno.ENOENT):
        replies = ask(sock, Message.GET_ELEMENTS, table, fields)
    return bool(replies)


def counters(sock: NetlinkSocket, table: str) -> dict[str, int]:
    """Return the packets of a table's named counters."""
    return {
        text(each[Attr.OBJECT_NAME]): int.from_bytes(fields_of(each[Attr.OBJECT_DATA])[Attr.COUNTER_PACKETS])
        for each in objects(sock, Message.GET_OBJECT, table)
        if each[Attr.OBJECT_TYPE] == _COUNTER_OBJECT
    }


def counted_packets(rule: Fields) -> int:
    """Return the sum of a rule's anonymous counters."""
    expressions = (fields_of(each) for _, each in wire.attributes(rule[Attr.RULE_EXPRESSIONS], 0))
    counts = (fields_of(each[Attr.EXPRESSION_DATA]) for each in expressions if each[Attr.EXPRESSION_NAME] == COUNTER)
    return sum(int.from_bytes(each[Attr.COUNTER_PACKETS]) for each in counts)


def commit(sock: NetlinkSocket, kind: Message, table: str, fields: Mapping[int, bytes], op: str) -> None:
    """Send one message about `table` as a transaction. `op` describes it in an error."""
    header, selector = _address(table)
    body = header + b"".join(wire.attribute(*each) for each in {**selector, **fields}.items())
    frame = struct.pack(">xxH", _SUBSYSTEM)
    requests = (_BATCH_BEGIN, 0, frame), (kind, wire.ACK, body), (_BATCH_END, 0, frame)
    try:
        results = sock.batch(requests, lambda request, sequence: wire.message(*request, sequence))
    except OSError as error:
        raise kernel_error(error, op) from error
    for code in results:
        if isinstance(code, int) and code:
            raise KernelRefused(code, op)


class Transaction(NamedTuple):
    """The message types that a transaction had for each table, its generation, and its process if that is known."""

    changes: Mapping[str, set[int]]
    generation: int
    author: str


class Transactions:
    """Assembles the events of `EVENT_GROUP` into the transactions that touch a table whose name has this prefix."""

    def __init__(self, prefix: str) -> None:
        self._marker = struct.pack("=H", Attr.TABLE) + prefix.encode()
        self._changes: dict[str, set[int]] = {}

    def feed(self, data: bytes) -> Iterator[Transaction]:
        """Yield the transactions that end in this datagram. One may span several."""
        if self._marker not in data and not self._changes:
            return  # other tables change constantly
        for kind, _flags, _sequence, body in wire.frames(data):
            if kind == Message.NEW_GENERATION:
                changes, self._changes = self._changes, {}
                if changes:
                    fields = fields_of(body[_HEADER_BYTES:])
                    yield Transaction(changes, int.from_bytes(fields.get(Attr.GENERATION_ID, b"")), _author(fields))
            elif body.startswith(self._marker, _HEADER_BYTES + 2):
                name = text(next(iter(wire.attributes(body, _HEADER_BYTES)))[1])
                self._changes.setdefault(f"{_FAMILY_NAMES.get(body[0])} {name}", set()).add(kind)


def _author(fields: Fields) -> str:
    name, number = fields.get(Attr.GENERATION_PROGRAM), fields.get(Attr.GENERATION_PID)
    return "" if name is None or number is None else f"{text(name)} (process {int.from_bytes(number)})"
