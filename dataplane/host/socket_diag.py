"""Asks the kernel which sockets listen, and whether their programs accept connections (sock_diag(7))."""

import asyncio
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.host import sockets
from dataplane.host.sockets import Listener
from dataplane.netlink.transport import NETLINK_SOCK_DIAG, NetlinkSocket
from dataplane.netlink.wire import DUMP

BY_FAMILY = 20
LISTENING, CONNECTED = 1 << 10, 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8
"""Bit masks of TCP states: LISTEN; ESTABLISHED, FIN_WAIT1, FIN_WAIT2 and CLOSE_WAIT."""
REQUEST, REPLY = struct.Struct("=BBxxI2s46x"), struct.Struct("=4x2s2x16s28x4xI8xI")
"""The fields that matter here of inet_diag_req_v2 and inet_diag_msg."""


def listeners(protocols: Iterable[str]) -> list[Listener]:
    """List listening sockets cheaply enough to poll them. The kernel has no event for a new one.

    Like `sockets.listeners`, whose /proc/net/tcp walks the hash table of all connections, even if it is empty.
    """
    return [x for each in protocols for x in (_tcp() if each == "tcp" else sockets.listeners([each]))]


def _tcp() -> list[Listener]:
    try:
        return list(_ask_kernel())
    except KernelRefused:  # it lacks the module tcp_diag
        return sockets.listeners(["tcp"])


def _ask_kernel() -> Iterator[Listener]:
    with closing(NetlinkSocket(NETLINK_SOCK_DIAG)) as sock:
        for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
            for reply in sock.ask(BY_FAMILY, REQUEST.pack(family, socket.IPPROTO_TCP, LISTENING, b""), {}, DUMP):
                port, packed, _, _ = REPLY.unpack_from(reply)
                if address := _unless_loopback(packed[:size]):
                    yield Listener("tcp", address, int.from_bytes(port))


@lru_cache(maxsize=256)
def _unless_loopback(packed: bytes) -> str:
    address = getattr(ip_address(packed), "ipv4_mapped", None) or ip_address(packed)
    return "" if address.is_loopback else str(address)


STALLED_AFTER = 3
"""Samples in a row in which a queue has not shrunk and its program holds no connection."""


class _Socket(NamedTuple):
    queued: int
    """Of a listener: the connections that wait to be accepted."""
    accepted: bool
    """Of a connection: whether a program holds it."""


class AcceptQueue:
    """Samples the accept queue of one local address and port. The kernel completes handshakes for a hung program."""

    def __init__(self, address: str, port: int) -> None:
        self._address, self._port = ip_address(address), port
        self._queued = self._samples = 0

    async def is_stalled(self) -> bool:
        """Take a sample, and return whether clients have been waiting while the program serves none.

        A server that is merely busy holds connections, or its queue shrinks. False if the kernel does not tell.
        """
        before, self._queued = self._queued, sum(sock.queued for sock in self._sockets(LISTENING))
        idle = self._queued >= max(before, 1) and not await asyncio.to_thread(self._is_serving)
        self._samples = self._samples + 1 if idle else 0
        return self._samples >= STALLED_AFTER

    def _is_serving(self) -> bool:
        return any(sock.accepted for sock in self._sockets(CONNECTED))

    def _sockets(self, states: int) -> Iterator[_Socket]:
        own = self._address.packed
        with suppress(KernelRefused), closing(NetlinkSocket(NETLINK_SOCK_DIAG)) as sock:
            for family in (socket.AF_INET, socket.AF_INET6) if self._address.version == 4 else (socket.AF_INET6,):
                request = REQUEST.pack(family, socket.IPPROTO_TCP, states, self._port.to_bytes(2))
                expected = own.ljust(16, b"\0") if family == socket.AF_INET else (bytes(10) + b"\xff\xff" + own)[-16:]
                for reply in sock.ask(BY_FAMILY, request, {}, DUMP):
                    port, address, queued, inode = REPLY.unpack_from(reply)
                    if int.from_bytes(port) == self._port and address in (expected, bytes(16)):
                        yield _Socket(queued, inode != 0)
