"""Finds the MAC addresses of hosts on this host's links in the kernel's neighbour table. No packet is sent."""

import errno
import socket
import struct
from collections.abc import Iterable
from typing import NamedTuple

from dataplane.errors import KernelRefused, suppress_errno
from dataplane.rtnetlink.lookup import CLIENTS
from dataplane.rtnetlink.transport import NetlinkSocket
from dataplane.rtnetlink.wire import RTM_GETROUTE, RTMSG, attributes

_NUMBER, _NDMSG = struct.Struct("=I"), struct.Struct("=BxxxiHBB")
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_VIA, _RTN_UNICAST = 1, 4, 5, 18, 1
_RTM_GETNEIGH, _NDA_DST, _NDA_LLADDR, _MAC_BYTES = 30, 1, 2, 6
_NUD_REACHABLE, _NUD_LEARNED = 0x2, 0x1E
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES, errno.EOPNOTSUPP)


class Neighbour(NamedTuple):
    mac: str
    is_confirmed: bool
    """False for an entry that is in use but may be old."""


class _NextHop(NamedTuple):
    device: int
    address: bytes


class LinkAddresses:
    """Keeps one netlink socket, which is opened on first use."""

    def __init__(self, namespace: str | None = None) -> None:
        self._socket = NetlinkSocket(socket.NETLINK_ROUTE, namespace)

    def read(self, addresses: Iterable[str]) -> dict[str, Neighbour]:
        """Return the learned entries of those addresses that are on a link. Raises KernelRefused.

        A router's MAC address says nothing about a host behind it, also if the default router answers by proxy.
        """
        found = {}
        routers: dict[int, tuple[bytes, str]] = {}
        for address in addresses:
            version, packed = _packed(address)
            hop = self._next_hop(packed)
            if hop is None or hop.address != packed or (neighbour := self._neighbour(hop)) is None:
                continue
            if version not in routers:
                routers[version] = self._default_router(version)
            router, router_mac = routers[version]
            if neighbour.mac != router_mac or packed == router:
                found[address] = neighbour
        return found

    def close(self) -> None:
        self._socket.close()

    def _default_router(self, version: int) -> tuple[bytes, str]:
        hop = self._next_hop(_packed(CLIENTS[version][-1])[1])
        neighbour = self._neighbour(hop) if hop else None
        return (hop.address, neighbour.mac) if hop and neighbour else (b"", "")

    def _next_hop(self, address: bytes) -> _NextHop | None:
        header = RTMSG.pack(_family(address), 8 * len(address), 0, 0, 0, 0, 0, 0, 0)
        try:
            (body,) = self._socket.ask(RTM_GETROUTE, header, {_RTA_DST: address})
        except KernelRefused as error:
            if error.errno in _NO_ROUTE:
                return None
            raise
        fields = dict(attributes(body, RTMSG.size))
        if RTMSG.unpack_from(body)[7] != _RTN_UNICAST or _RTA_OIF not in fields or _RTA_VIA in fields:
            return None
        return _NextHop(_NUMBER.unpack(fields[_RTA_OIF])[0], fields.get(_RTA_GATEWAY, address))

    def _neighbour(self, hop: _NextHop) -> Neighbour | None:
        header = _NDMSG.pack(_family(hop.address), hop.device, 0, 0, 0)
        with suppress_errno(errno.ENOENT):
            (body,) = self._socket.ask(_RTM_GETNEIGH, header, {_NDA_DST: hop.address})
            state, mac = _NDMSG.unpack_from(body)[2], dict(attributes(body, _NDMSG.size)).get(_NDA_LLADDR, b"")
            if state & _NUD_LEARNED and len(mac) == _MAC_BYTES:
                return Neighbour(mac.hex(":"), state == _NUD_REACHABLE)
        return None


def _packed(address: str) -> tuple[int, bytes]:
    version, family = (6, socket.AF_INET6) if ":" in address else (4, socket.AF_INET)
    return version, socket.inet_pton(family, address)


def _family(address: bytes) -> int:
    return socket.AF_INET if len(address) == _NUMBER.size else socket.AF_INET6
