"""Lists and deletes nftables tables through netlink, for the cases in which nft would crash.

A table is named with its family, as in ``inet bgplb``. Functions raise KernelError.
"""

import errno
import struct
from contextlib import closing

from dataplane.errors import KernelRefused, suppress_errno
from dataplane.rtnetlink import wire
from dataplane.rtnetlink.transport import NETLINK_NETFILTER, NetlinkSocket, kernel_error

_FAMILIES = {"inet": 1, "ip": 2, "arp": 3, "netdev": 5, "bridge": 7, "ip6": 10}
_FAMILY_NAMES = {number: name for name, number in _FAMILIES.items()}
_NFTABLES, _BATCH_BEGIN, _BATCH_END = 10, 16, 17
_GETTABLE, _DELTABLE, _GETSET = (_NFTABLES << 8 | kind for kind in (1, 2, 10))
_TABLE_NAME, _SET_USERDATA = 1, 13
_KEY_TYPEOF, _DATA_TYPEOF = 3, 4
_CONSTANT = struct.pack("=BBI", 0, 4, 4)
"""How nft's description of a type starts if its expression is a constant (EXPR_VALUE)."""


def tables(namespace: str | None = None) -> list[str]:
    """Return all tables."""
    return [table for table, _ in _dump(_GETTABLE, namespace)]


def incompatible_tables(namespace: str | None = None) -> set[str]:
    """Return the tables that have a set on which nft before 1.1.2 crashes."""
    return {table for table, fields in _dump(_GETSET, namespace) if _has_constant_type(fields.get(_SET_USERDATA, b""))}


def delete(table: str, namespace: str | None = None) -> None:
    """Delete a table, if it exists."""
    family, name = table.split()
    body = struct.pack("Bxxx", _FAMILIES[family]) + wire.attribute(_TABLE_NAME, f"{name}\0".encode())
    with closing(NetlinkSocket(NETLINK_NETFILTER, namespace)) as sock:
        try:
            _commit(sock, _DELTABLE, body, f"delete table {table}")
        except KernelRefused as error:
            if error.errno != errno.ENOENT:
                raise


def _commit(sock: NetlinkSocket, kind: int, body: bytes, op: str) -> None:
    """Send one message as a transaction."""
    frame = struct.pack(">xxH", _NFTABLES)
    requests = (_BATCH_BEGIN, 0, frame), (kind, wire.ACK, body), (_BATCH_END, 0, frame)
    try:
        results = sock.batch(requests, lambda request, sequence: wire.message(*request, sequence))
    except OSError as error:
        raise kernel_error(error, op) from error
    for code in results:
        if isinstance(code, int) and code:
            raise KernelRefused(code, op)


def _dump(kind: int, namespace: str | None, table: str = "") -> list[tuple[str, dict[int, bytes]]]:
    """Return (table, attributes) for each object of one kind: in `table`, which may be missing, or else in all."""
    family, _, name = table.partition(" ")
    head = struct.pack("Bxxx", _FAMILIES[family] if table else 0)
    bodies: list[bytes] = []
    with closing(NetlinkSocket(NETLINK_NETFILTER, namespace)) as sock, suppress_errno(errno.ENOENT):
        bodies = sock.ask(kind, head, {_TABLE_NAME: f"{name}\0".encode()} if table else {}, wire.DUMP)
    found = []
    for body in bodies:
        fields = dict(wire.attributes(body, len(head)))
        owner = f"{_FAMILY_NAMES[body[0]]} {fields[_TABLE_NAME][:-1].decode(errors='replace')}"
        if table in ("", owner):  # a dump of chains ignores the filter
            found.append((owner, fields))
    return found


def _objects(kind: int, table: str, namespace: str | None) -> list[dict[int, bytes]]:
    """Return the attributes of a table's objects of one kind."""
    return [fields for _, fields in _dump(kind, namespace, table)]


def _has_constant_type(userdata: bytes) -> bool:
    """Search a set's user data, a sequence of one-byte type, one-byte length and value."""
    while len(userdata) >= 2:
        if userdata[0] in (_KEY_TYPEOF, _DATA_TYPEOF) and userdata.startswith(_CONSTANT, 2):
            return True
        userdata = userdata[2 + userdata[1] :]
    return False
