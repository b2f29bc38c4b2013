"""Watches netlink for the deletion of bgplb's kernel objects, for example by `ip route flush` or `nft flush ruleset`.

An event gives only the kind of object and, if known, the program responsible; the subscriber then reconciles. A BPF
filter drops most other events, since an edge may hold a full BGP table and a cluster node's interfaces change often.
"""

import errno
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dataplane.errors import KernelRefused
from dataplane.host import socket_filter
from dataplane.host.namespace import in_namespace
from dataplane.model import ADDRESS_HOLDER, ALIAS_PREFIX, ROUTE_PROTOCOL, TABLE_MAIN
from dataplane.netlink.transport import NETLINK_NETFILTER, Subscription, is_own_route_port, open_socket
from dataplane.netlink.wire import (
    IFADDRMSG,
    IFINFOMSG,
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_DELNEXTHOP,
    RTM_DELROUTE,
    RTM_DELRULE,
    RTM_NEWLINK,
    RTMSG,
    attributes,
    frames,
)
from dataplane.nft import netlink
from dataplane.nft.owned import owned_tables
from dataplane.nft.rules import FAMILY, TABLE

_BATCH = 256

_ROUTE_GROUPS = (1, 5, 7, 8, 9, 11, 19, 24, 25, 32)
"""RTNLGRP_LINK, for each family IFADDR, ROUTE, RULE and NETCONF, and NEXTHOP (linux/rtnetlink.h)."""
_RTM_NEWNETCONF = 80
_NETCONFA_IFINDEX, _NETCONFA_FORWARDING, _EVERY_INTERFACE = 1, 2, b"\xff\xff\xff\xff"
_FRA_TABLE, _FRA_PROTOCOL = 15, 21
_IFLA_IFNAME, _IFLA_IFALIAS = 3, 20
_IFF_UP = 0x1

_FILTER = (
    (socket_filter.LOAD_2, 0, 0, 4),  # the message's type
    (socket_filter.IS, 0, 2, socket.htons(RTM_DELNEXTHOP)),
    (socket_filter.LOAD_1, 0, 0, 18),  # its protocol; the kernel drops the routes that use it without an event
    (socket_filter.IS, 11, 10, ROUTE_PROTOCOL),
    (socket_filter.IS, 0, 2, socket.htons(RTM_DELROUTE)),
    (socket_filter.LOAD_1, 0, 0, 21),  # a route's protocol
    (socket_filter.IS, 8, 7, ROUTE_PROTOCOL),
    (socket_filter.IS, 0, 2, socket.htons(RTM_NEWLINK)),
    (socket_filter.LOAD_4, 0, 0, 24),  # an interface's flags: it may have been taken down
    (socket_filter.HAS, 4, 5, socket.htonl(_IFF_UP)),
    (socket_filter.IS, 4, 0, socket.htons(RTM_DELRULE)),
    (socket_filter.IS, 3, 0, socket.htons(RTM_DELADDR)),
    (socket_filter.IS, 2, 0, socket.htons(RTM_DELLINK)),
    (socket_filter.IS, 1, 0, socket.htons(_RTM_NEWNETCONF)),
    (socket_filter.RETURN, 0, 0, socket_filter.NOTHING),
    (socket_filter.RETURN, 0, 0, socket_filter.ALL),
)

_MAIN_TABLE = f"{FAMILY} {TABLE}"


@dataclass(frozen=True)
class Removal:
    """Reports that one of bgplb's kernel objects was deleted: `what` it was, and `by` which program ("" if unknown)."""

    what: str
    by: str = ""
    is_own: bool = False


class RemovalMonitor:
    """A subscription to rtnetlink and nftables removal events."""

    def __init__(self, interface_prefix: str, namespace: str | None = None) -> None:
        self._prefix, self._namespace = (interface_prefix, ADDRESS_HOLDER.name), namespace
        self._on_removal: Callable[[Removal], None] = lambda removal: None
        self._subscriptions: list[Subscription] = []
        self._transactions = netlink.Transactions(TABLE)

    def start(self, on_removal: Callable[[Removal], None]) -> None:
        """Call `on_removal` from the event loop for each removal. It must not block or raise.

        Our own removals are reported too, except those in nft tables. Raises KernelRefused.
        """
        self._on_removal = on_removal
        self._listen(socket.NETLINK_ROUTE, _ROUTE_GROUPS, self._handle_route)
        self._listen(NETLINK_NETFILTER, (netlink.EVENT_GROUP,), self._handle_nft)

    def close(self) -> None:
        while self._subscriptions:
            self._subscriptions.pop().close()

    def _listen(self, protocol: int, groups: tuple[int, ...], handle: Callable[[bytes], None]) -> None:
        packet_filter = _FILTER if protocol == socket.NETLINK_ROUTE else ()
        try:
            sock = open_socket(protocol, self._namespace, groups=groups, packet_filter=packet_filter)
        except OSError as error:
            raise KernelRefused(error.errno or 0, "to subscribe to removals") from error
        self._subscriptions.append(Subscription(sock, handle, self._on_error, _BATCH))

    def _on_error(self, code: int) -> None:
        """An overrun (ENOBUFS) may have hidden any removal. Other errors end the subscription."""
        self._on_removal(Removal("an object"))
        if code != errno.ENOBUFS:
            self.close()

    def _handle_route(self, data: bytes) -> None:
        for kind, _flags, _sequence, body in frames(data):
            if what := self._removed_object(kind, body):
                (port,) = struct.unpack_from("=I", data, 12)
                is_own = is_own_route_port(port)
                self._on_removal(Removal(what, "" if is_own else _program(port), is_own))

    def _removed_object(self, kind: int, body: bytes) -> str:
        """Return which bgplb object a netlink event reports as removed, such as "a route", or "" if none."""
        if kind in (RTM_DELROUTE, RTM_DELNEXTHOP):
            return "a route"
        if kind == RTM_DELRULE:
            return "a policy rule" if _is_needed(body) else ""
        if kind == _RTM_NEWNETCONF:
            attrs = dict(attributes(body, 4))
            off = attrs.get(_NETCONFA_IFINDEX) == _EVERY_INTERFACE and attrs.get(_NETCONFA_FORWARDING) == bytes(4)
            return "forwarding" if off else ""
        if kind == RTM_DELADDR:
            index = IFADDRMSG.unpack_from(body)[4]
            return "an address" if self._name(index).startswith(self._prefix) else ""
        attrs = dict(attributes(body, IFINFOMSG.size))
        name = attrs.get(_IFLA_IFNAME, b"").rstrip(b"\0").decode(errors="replace")
        # An interface without our alias is still being created.
        ours = name.startswith(self._prefix) and attrs.get(_IFLA_IFALIAS, b"").startswith(ALIAS_PREFIX.encode())
        return f"interface {name}" if ours else ""

    def _name(self, index: int) -> str:
        """Return the name of the interface with this index, or "" if it was deleted (which is reported separately)."""
        with suppress(OSError), in_namespace(self._namespace):
            return socket.if_indextoname(index)
        return ""

    def _handle_nft(self, data: bytes) -> None:
        """Report each transaction of another program on the main table, or on one that this process owns."""
        for transaction in self._transactions.feed(data):
            owners = [table for table in owned_tables(self._namespace) if table.name in transaction.changes]
            watched = {_MAIN_TABLE, *(table.name for table in owners)}.intersection(transaction.changes)
            if watched - {table.name for table in owners if not table.notice(transaction)}:
                self._on_removal(Removal("an nftables rule", transaction.author))


def _is_needed(rule: bytes) -> bool:
    """Return whether the policy rule in a netlink message is bgplb's own or selects the main table."""
    table = RTMSG.unpack_from(rule)[4]
    attrs = dict(attributes(rule, RTMSG.size))
    if _FRA_TABLE in attrs:
        table = struct.unpack("=I", attrs[_FRA_TABLE])[0]
    return attrs.get(_FRA_PROTOCOL) == bytes((ROUTE_PROTOCOL,)) or table == TABLE_MAIN


def _program(port: int) -> str:
    """Return the name and pid of the process that caused a netlink event, or "" if it cannot be found.

    A process's first netlink socket has its pid as port id (netlink(7)).
    """
    with suppress(OSError):
        return f"{Path(f'/proc/{port}/comm').read_text().strip()} (process {port})"
    return ""
