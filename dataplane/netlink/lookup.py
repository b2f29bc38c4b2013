"""Route lookups for hypothetical packets, as `ip route get` makes them, and the state of next hops."""

import errno
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from typing import Any, cast

from dataplane.errors import KernelRefused, suppress_errno
from dataplane.host.namespace import in_namespace
from dataplane.model import Address, Link, Rule
from dataplane.netlink.proxies import read_proxies
from dataplane.netlink.reader import RtnetlinkReader
from dataplane.netlink.transport import open_socket
from dataplane.netlink.wire import ACK, CREATE, IFINFOMSG, REPLACE, RTM_GETLINK, RTM_GETROUTE, RTMSG, attributes
from fsm.ports import Clock

CLIENTS = {
    4: ("198.51.100.77", *(str(IPv4Address(block << 24 | 0x10101)) for block in (12, 73, 126))),
    6: ("2001:db8:c11e::77", *(str(IPv6Address(block << 112 | 1)) for block in (0x2003, 0x2601))),
}
"""Stand-ins for clients in lookups; nothing is sent to them. A full BGP table has no route to a documentation range,
so the others lie in large allocations."""

_NUMBER, _NDMSG = struct.Struct("=I"), struct.Struct("=BxxxiHBB")
_RTA_DST, _RTA_SRC, _RTA_IIF, _RTA_OIF, _RTA_GATEWAY, _RTA_TABLE, _RTA_MARK = 1, 2, 3, 4, 5, 15, 16
_RTM_F_LOOKUP_TABLE, _RTN_LOCAL, _IFF_LOWER_UP = 0x1000, 2, 0x10000
_RTM_NEWNEIGH, _RTM_GETNEIGH, _NDA_DST, _NTF_USE = 28, 30, 1, 0x1
_NUD_INCOMPLETE, _NUD_STALE, _NUD_FAILED = 0x1, 0x4, 0x20
_NUD_REACHABLE, _NUD_DELAY, _NUD_PROBE, _NUD_STATIC = 0x2, 0x8, 0x10, 0xC0
_NDA_CACHEINFO, _USER_HZ, _CONFIRMED_S = 3, 100, 1.5
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES, errno.EXDEV)
"""Errors that mean a packet is discarded: by a missing, unreachable, blackhole or prohibit route, or by rp_filter."""


@dataclass(frozen=True, slots=True)
class Hop:
    """The result of a route lookup. `index` is the output interface's index; `local` means delivery to this host."""

    index: int
    table: int
    via: str = ""
    local: bool = False


class RouteLookup(RtnetlinkReader):
    """An rtnetlink reader that also looks up single routes and neighbours. Methods raise KernelRefused on failure."""

    def __init__(self, namespace: str | None = None) -> None:
        super().__init__(namespace)
        self._failed: set[tuple[int, str]] = set()

    def route(self, source: str, destination: str, iif: int, mark: int = 0) -> Hop | None:
        """Return the next hop for a packet arriving on interface index `iif`, or None if routing would discard it.

        No packet is sent.
        """
        family = _family(destination)
        fields = {_RTA_DST: socket.inet_pton(family, destination), _RTA_SRC: socket.inet_pton(family, source)}
        fields |= {_RTA_IIF: _NUMBER.pack(iif), _RTA_MARK: _NUMBER.pack(mark)}
        bits, flags = (32, _RTM_F_LOOKUP_TABLE) if family == socket.AF_INET else (128, 0)
        try:
            (body,) = self._socket.ask(RTM_GETROUTE, RTMSG.pack(family, bits, bits, 0, 0, 0, 0, 0, flags), fields)
        except KernelRefused as error:
            if error.errno in _NO_ROUTE:
                return None
            raise
        attrs = dict(attributes(body, RTMSG.size))
        index, table = (_NUMBER.unpack(attrs.get(key, bytes(4)))[0] for key in (_RTA_OIF, _RTA_TABLE))
        via = socket.inet_ntop(family, attrs[_RTA_GATEWAY]) if _RTA_GATEWAY in attrs else ""
        return Hop(index, table, via, RTMSG.unpack_from(body)[7] == _RTN_LOCAL)

    def own_route(self, destination: str, mark: int = 0) -> Hop | None:
        """Like `route`, for a packet of the host itself that has no source address yet."""
        return self.route("::" if ":" in destination else "0.0.0.0", destination, 0, mark)

    def device(self, hop: Hop) -> str | None:
        """Return the name of the hop's interface, or None if that has gone."""
        with in_namespace(self._namespace):
            return self._device(hop.index)

    def has_carrier(self, index: int) -> bool:
        """Return whether the interface with this index has carrier. Its routes stay installed even when it has none."""
        (body,) = self._socket.ask(RTM_GETLINK, IFINFOMSG.pack(0, 0, index, 0, 0), {})
        return bool(IFINFOMSG.unpack_from(body)[3] & _IFF_LOWER_UP)

    def is_reachable(self, hop: Hop) -> bool:
        """Return whether a next hop answers ARP or NDP: False if it is unresolved in this call and the previous one.

        An unconfirmed entry is marked as used, as a forwarded packet would mark it, so the kernel also checks the next
        hop of an idle host.
        """
        family, key, state = _family(hop.via), (hop.index, hop.via), self._neighbour(hop.index, hop.via)[0]
        fields = {_NDA_DST: socket.inet_pton(family, hop.via)}
        if state in (0, _NUD_STALE, _NUD_FAILED):
            with suppress(KernelRefused):
                self._socket.ask(_RTM_NEWNEIGH, _NDMSG.pack(family, hop.index, 0, _NTF_USE, 0), fields, ACK | CREATE)
        # Under traffic a failed entry is incomplete again at once. A live router answers between two calls.
        unresolved, before = state in (_NUD_INCOMPLETE, _NUD_FAILED), key in self._failed
        (self._failed.add if unresolved else self._failed.discard)(key)
        return not (unresolved and before)

    def solicit(self, index: int, address: str) -> bool:
        """Have the kernel confirm a neighbour now, instead of trusting its cache. Traffic to it goes on meanwhile.

        The neighbour must just have been sent a packet. Returns False if its entry is static, or the link has none.
        """
        family, state = _family(address), self._neighbour(index, address)[0]
        if state in (_NUD_REACHABLE, _NUD_STALE, _NUD_DELAY):
            fields = {_NDA_DST: socket.inet_pton(family, address)}
            self._socket.ask(_RTM_NEWNEIGH, _NDMSG.pack(family, index, _NUD_PROBE, 0, 0), fields, ACK | REPLACE)
        return bool(state & ~_NUD_STATIC)

    def is_confirmed(self, index: int, address: str) -> bool:
        """Return whether a neighbour has answered since `solicit`, also if another caller has just asked again."""
        state, age_s = self._neighbour(index, address)
        return state == _NUD_REACHABLE or (state == _NUD_PROBE and age_s <= _CONFIRMED_S)

    def _neighbour(self, index: int, address: str) -> tuple[int, float]:
        """Return the state of a neighbour's entry, or 0 without one, and the seconds since it was last confirmed."""
        family, found = _family(address), (0, 0.0)
        with suppress_errno(errno.ENOENT):
            fields = {_NDA_DST: socket.inet_pton(family, address)}
            (body,) = self._socket.ask(_RTM_GETNEIGH, _NDMSG.pack(family, index, 0, 0, 0), fields)
            (ticks,) = _NUMBER.unpack_from(dict(attributes(body, _NDMSG.size))[_NDA_CACHEINFO])
            found = _NDMSG.unpack_from(body)[2], ticks / _USER_HZ
        return found

    def proxies(self, index: int) -> list[str]:
        """Return the addresses that have a proxy ARP or NDP entry on the interface with this index."""
        return [address for device, address in read_proxies(self._socket) if device in (0, index)]


def _family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


AUDIT_S = 60.0
"""The kernel does not announce everything, such as some changes of an interface that is down."""
_GROUPS = (1, 5, 8, 9, 19)
"""RTNLGRP_LINK, and for each family IFADDR and RULE (linux/rtnetlink.h)."""


class CachedLookup(RouteLookup):
    """Reads interfaces, addresses and rules again only after the kernel has announced a change.

    Each read first looks for a queued event. Routes and neighbours are not cached.

    A new IPv6 address can show later than in a dump, because the kernel announces it from a worker.
    """

    def __init__(self, clock: Clock, namespace: str | None) -> None:
        super().__init__(namespace)
        self._clock = clock
        self._events: socket.socket | None = None
        self._cache: dict[str, tuple[object, Any]] = {}
        self._audit_s = 0.0

    def read_links(self) -> dict[int, Link]:
        return dict(self._cached("links", super().read_links))

    def read_addresses(self, links: Mapping[int, Link]) -> set[Address]:
        return set(self._cached("addresses", partial(super().read_addresses, links), dict(links)))

    def read_rules(self) -> frozenset[Rule]:
        return self._cached("rules", super().read_rules)

    def close(self) -> None:
        self._unsubscribe()
        super().close()

    def _cached[T](self, what: str, read: Callable[[], T], inputs: object = None) -> T:
        if not self._is_current():
            self._unsubscribe()  # cheaper than emptying the queue
            self._audit_s = self._clock.now() + AUDIT_S
            with suppress(OSError):  # without events, every read is a dump
                self._events = open_socket(socket.NETLINK_ROUTE, self._namespace, groups=_GROUPS)
        if what not in self._cache or self._cache[what][0] != inputs:
            self._cache[what] = inputs, read()
        return cast(T, self._cache[what][1])

    def _is_current(self) -> bool:
        if self._events is not None and self._clock.now() < self._audit_s:
            try:
                self._events.recv(1)
            except OSError as error:
                return isinstance(error, BlockingIOError)  # otherwise events were lost
        return False

    def _unsubscribe(self) -> None:
        self._cache.clear()
        if self._events is not None:
            self._events.close()
            self._events = None
