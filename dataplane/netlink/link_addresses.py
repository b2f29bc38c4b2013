"""Finds the MAC addresses of hosts on this host's links in the kernel's neighbour table, and follows their changes."""

import errno
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from dataplane.errors import KernelRefused, suppress_errno
from dataplane.host.namespace import in_namespace
from dataplane.netlink.lookup import CLIENTS
from dataplane.netlink.reader import parse_link
from dataplane.netlink.transport import NetlinkSocket, Subscription, kernel_error, open_socket
from dataplane.netlink.wire import ACK, CREATE, IFINFOMSG, RTM_GETLINK, RTM_GETROUTE, RTMSG, attributes

_NUMBER, _NDMSG = struct.Struct("=I"), struct.Struct("=BxxxiHBB")
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PREFSRC, _RTA_VIA, _RTN_UNICAST = 1, 4, 5, 7, 18, 1
_RTM_NEWNEIGH, _RTM_GETNEIGH, _NDA_DST, _NDA_LLADDR, _MAC_BYTES = 28, 30, 1, 2, 6
_NUD_CONFIRMED, _NUD_VALID, _NTF_USE, _FIB_MATCH = 0x82, 0x9E, 0x1, 0x2000
_NEIGHBOUR_GROUP, _HEADER_BYTES, _EVENT_BATCH = 3, 16, 64
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES, errno.EOPNOTSUPP)


class Neighbour(NamedTuple):
    """An address on the link of the interface `ifindex`. `mac` is empty while nobody answers for it."""

    ifindex: int
    mac: str = ""
    is_confirmed: bool = False
    """False for an entry that is in use but may be old."""
    is_proxied: bool = False
    """The default router answers for it, which says nothing about a host behind that."""


class Link(NamedTuple):
    """The interface and the subnet of a neighbour, and this host's address towards it."""

    ifindex: int
    interface: str
    subnet: str
    source: str


class _NextHop(NamedTuple):
    device: int
    address: bytes


class LinkAddresses:
    """Its netlink sockets are opened on first use. Methods raise KernelError."""

    def __init__(self, namespace: str | None) -> None:
        self._namespace, self._socket = namespace, NetlinkSocket(socket.NETLINK_ROUTE, namespace)
        self._events: Subscription | None = None

    def read(self, addresses: Iterable[str]) -> dict[str, Neighbour]:
        """Return the entries of those addresses that are on a link. No packet is sent."""
        found = {}
        routers: dict[int, tuple[bytes, str]] = {}
        for address in addresses:
            version, packed = _packed(address)
            if (hop := self._next_hop(packed)) is None or hop.address != packed:
                continue
            found[address] = neighbour = self._neighbour(hop)
            if neighbour.mac:
                if version not in routers:
                    routers[version] = self._default_router(version)
                router, router_mac = routers[version]
                found[address] = neighbour._replace(is_proxied=neighbour.mac == router_mac and packed != router)
        return found

    def resolve(self, address: str, index: int) -> None:
        """Have the kernel ask for a neighbour, as it would for a packet to it."""
        packed = _packed(address)[1]
        with suppress(KernelRefused):  # the interface is gone
            header = _NDMSG.pack(_family(packed), index, 0, _NTF_USE, 0)
            self._socket.ask(_RTM_NEWNEIGH, header, {_NDA_DST: packed}, ACK | CREATE)

    def interface(self, index: int) -> str:
        try:
            with in_namespace(self._namespace):
                return socket.if_indextoname(index)
        except OSError as error:
            raise KernelRefused(errno.ENODEV, f"find interface {index}") from error

    def kind(self, index: int) -> str:
        """Return an interface's link kind, such as "bridge". That of hardware is ""."""
        (body,) = self._socket.ask(RTM_GETLINK, IFINFOMSG.pack(0, 0, index, 0, 0), {})
        _index, link, _master = parse_link(body)
        return link.kind

    def link(self, address: str, index: int) -> Link:
        packed = _packed(address)[1]
        length = RTMSG.unpack_from(self._route(packed, _FIB_MATCH))[1]
        if (source := dict(attributes(self._route(packed), RTMSG.size)).get(_RTA_PREFSRC)) is None:
            raise KernelRefused(errno.EADDRNOTAVAIL, f"find a source address for {address}")
        subnet = ip_network((address, length), strict=False)
        return Link(index, self.interface(index), str(subnet), str(ip_address(source)))

    def watch(self, on_answer: Callable[[str, str], None] | None) -> None:
        """From now on, call `on_answer(address, mac)` when an entry with a MAC address changes. None ends that."""
        if on_answer is None:
            if self._events is not None:
                self._events.close()
            self._events = None
        elif self._events is None:
            try:
                sock = open_socket(socket.NETLINK_ROUTE, self._namespace, groups=(_NEIGHBOUR_GROUP,))
            except OSError as error:
                raise kernel_error(error, "to watch the neighbours") from error
            # The next reading makes up for events that were dropped.
            self._events = Subscription(sock, lambda data: _on_event(data, on_answer), lambda _: None, _EVENT_BATCH)

    def close(self) -> None:
        self.watch(None)
        self._socket.close()

    def _default_router(self, version: int) -> tuple[bytes, str]:
        hop = self._next_hop(_packed(CLIENTS[version][-1])[1])
        return (hop.address, self._neighbour(hop).mac) if hop else (b"", "")

    def _route(self, address: bytes, flags: int = 0) -> bytes:
        header = RTMSG.pack(_family(address), 8 * len(address), 0, 0, 0, 0, 0, 0, flags)
        (body,) = self._socket.ask(RTM_GETROUTE, header, {_RTA_DST: address})
        return body

    def _next_hop(self, address: bytes) -> _NextHop | None:
        try:
            body = self._route(address)
        except KernelRefused as error:
            if error.errno in _NO_ROUTE:
                return None
            raise
        fields = dict(attributes(body, RTMSG.size))
        if RTMSG.unpack_from(body)[7] != _RTN_UNICAST or _RTA_OIF not in fields or _RTA_VIA in fields:
            return None
        return _NextHop(_NUMBER.unpack(fields[_RTA_OIF])[0], fields.get(_RTA_GATEWAY, address))

    def _neighbour(self, hop: _NextHop) -> Neighbour:
        header = _NDMSG.pack(_family(hop.address), hop.device, 0, 0, 0)
        found = Neighbour(hop.device)
        with suppress_errno(errno.ENOENT):
            (body,) = self._socket.ask(_RTM_GETNEIGH, header, {_NDA_DST: hop.address})
            found = _parsed(body)[1]
        return found


def _parsed(body: bytes) -> tuple[bytes, Neighbour]:
    (_, index, state, *_), fields = _NDMSG.unpack_from(body), dict(attributes(body, _NDMSG.size))
    address, mac = fields.get(_NDA_DST, b""), fields.get(_NDA_LLADDR, b"")
    if state & _NUD_VALID and len(mac) == _MAC_BYTES:
        return address, Neighbour(index, mac.hex(":"), bool(state & _NUD_CONFIRMED))
    return address, Neighbour(index)


def _on_event(data: bytes, on_answer: Callable[[str, str], None]) -> None:
    address, neighbour = _parsed(data[_HEADER_BYTES:])
    if neighbour.mac and len(address) in (4, 16):  # a bridge's entries have no address
        on_answer(socket.inet_ntop(_family(address), address), neighbour.mac)


def _packed(address: str) -> tuple[int, bytes]:
    version, family = (6, socket.AF_INET6) if ":" in address else (4, socket.AF_INET)
    return version, socket.inet_pton(family, address)


def _family(address: bytes) -> int:
    return socket.AF_INET if len(address) == _NUMBER.size else socket.AF_INET6
