"""Sends numbered ICMP echo requests and receives their replies over a raw socket."""

import errno
import os
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address

from dataplane.errors import KernelRefused
from dataplane.host.namespace import in_namespace
from dataplane.host.readable import Readable

_ICMP_FILTER = 1  # linux/icmp.h
_SOL_RAW, _SOL_ICMPV6 = 255, 58
_IP_MTU_DISCOVER, _IPV6_MTU_DISCOVER = 10, 23
_PMTUDISC_PROBE = 3
"""Sets DF and ignores the cached path MTU, so that every packet tests the path again."""
_HEADER = struct.Struct("!BBHHH")
_PAYLOAD = struct.Struct("!8sQ")
_SHORT_TOKEN_BYTES = 4
"""That makes an IPv4 request 32 bytes long, which WireGuard does not pad."""
_LIMIT = 256
_HEAD_BYTES = 128
"""Bytes read of each reply: enough for the longest IPv4 header, the ICMP header, the token and the number."""


@dataclass(frozen=True)
class _Protocol:
    family: socket.AddressFamily
    number: int
    request: int
    reply: int
    ip_header_bytes: int


_V4 = _Protocol(socket.AF_INET, socket.IPPROTO_ICMP, 8, 0, 20)
_V6 = _Protocol(socket.AF_INET6, socket.IPPROTO_ICMPV6, 128, 129, 40)


def checksum(data: bytes) -> int:
    """Return the Internet checksum (RFC 1071) of `data`, computing the one's complement sum modulo 0xFFFF."""
    return ~(int.from_bytes(data + b"\0" * (len(data) % 2)) % 0xFFFF) & 0xFFFF


class EchoSocket:
    """A raw socket that sends echo requests from one address or interface and receives their replies.

    Each request carries a random token and a 64-bit number, so replies to other or earlier processes are ignored.
    """

    compact = False
    """Whether a request has only half the token, and 16 bits of its number. Numbers must then count up."""

    def __init__(
        self, source: str | None, destination_family: str, device: str | None = None, namespace: str | None = None
    ) -> None:
        """Open a raw ICMP socket, bound to `source` and `device` if given.

        `destination_family` is any address of the target family. Needs CAP_NET_RAW; raises KernelRefused.
        """
        self._protocol = _V4 if ip_address(destination_family).version == 4 else _V6
        self._token = os.urandom(8)
        self._identifier = int.from_bytes(os.urandom(2), "big")
        self._readable: Readable | None = None
        self._last_number = 0
        try:
            with in_namespace(namespace):
                self._socket = self._open(source, device)
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open an ICMP socket on {device or source}") from error

    def _open(self, source: str | None, device: str | None) -> socket.socket:
        protocol = self._protocol
        sock = socket.socket(protocol.family, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol.number)
        try:
            sock.setblocking(False)
            if protocol is _V4:
                sock.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("=I", 0xFFFFFFFF & ~(1 << protocol.reply)))
                sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _PMTUDISC_PROBE)
            else:
                passing = bytearray(b"\xff" * 32)
                passing[protocol.reply // 32 * 4 + protocol.reply % 32 // 8] &= ~(1 << protocol.reply % 8) & 0xFF
                sock.setsockopt(_SOL_ICMPV6, _ICMP_FILTER, bytes(passing))
                sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER, _PMTUDISC_PROBE)
            if device is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
            if source is not None:
                sock.bind((source, 0))
        except OSError:
            sock.close()
            raise
        return sock

    def listen(self, on_readable: Callable[[], None]) -> None:
        """Have the event loop call `on_readable` when :meth:`receive` may have replies.

        On failure, closes the socket and raises KernelRefused.
        """
        try:
            self._readable = Readable(self._socket.fileno(), on_readable)
        except KernelRefused:
            self.close()
            raise

    def renew_identifier(self) -> None:
        """Switch to a new ICMP identifier, which conntrack treats as a new flow.

        A flow that was tracked before its NAT rule existed stays untranslated for as long as it is kept alive.
        """
        self._identifier = (self._identifier + 1) & 0xFFFF

    def send(self, destination: str, number: int, packet_bytes: int | None = None) -> int:
        """Send request `number`, padded to an IP packet of `packet_bytes` if given.

        Returns 0, or the errno if sending failed: that is a probe result, not an exception.
        """
        data = self._request(number, packet_bytes)
        try:
            self._socket.sendto(data, (destination, 0))
        except OSError as error:
            return error.errno or errno.EIO
        return 0

    def receive(self, on_reply: Callable[[int, str], bool | None]) -> None:
        """Call `on_reply(number, sender)` for each queued reply, until it returns True. Never blocks."""
        for _ in range(_LIMIT):
            try:
                data, address = self._socket.recvfrom(_HEAD_BYTES)
            except BlockingIOError:
                return
            except OSError:
                # A one-off ICMP or interface error. The missing reply already accounts for it.
                continue
            number = self._number_of(data)
            if number is not None and on_reply(number, address[0]):
                return

    def close(self) -> None:
        if self._readable is not None:
            self._readable.close()
        self._socket.close()

    def _request(self, number: int, packet_bytes: int | None) -> bytes:
        self._last_number = number
        payload = self._token[:_SHORT_TOKEN_BYTES] if self.compact else _PAYLOAD.pack(self._token, number)
        if packet_bytes is not None:
            payload = payload.ljust(packet_bytes - self._protocol.ip_header_bytes - _HEADER.size, b"\0")
        header = _HEADER.pack(self._protocol.request, 0, 0, self._identifier, number & 0xFFFF)
        if self._protocol is _V4:  # the kernel computes the ICMPv6 checksum, which covers the addresses too
            sum_ = checksum(header + payload)
            header = _HEADER.pack(self._protocol.request, 0, sum_, self._identifier, number & 0xFFFF)
        return header + payload

    def _number_of(self, data: bytes) -> int | None:
        offset = (data[0] & 0x0F) * 4 if self._protocol is _V4 and data else 0
        size = _SHORT_TOKEN_BYTES if self.compact else _PAYLOAD.size
        if len(data) < offset + _HEADER.size + size or data[offset] != self._protocol.reply:
            return None
        if self.compact:
            behind: int = (self._last_number - _HEADER.unpack_from(data, offset)[-1]) & 0xFFFF
            return self._last_number - behind if data.startswith(self._token[:size], offset + _HEADER.size) else None
        token, number = _PAYLOAD.unpack_from(data, offset + _HEADER.size)
        return int(number) if token == self._token else None


class EchoSockets:
    """One `EchoSocket` per address family, each opened by its first request."""

    def __init__(
        self,
        on_readable: Callable[[], None],
        source: str | None = None,
        device: str | None = None,
        namespace: str | None = None,
    ) -> None:
        self._on_readable, self._source, self._device, self._namespace = on_readable, source, device, namespace
        self._sockets: dict[bool, EchoSocket] = {}

    def send(self, destination: str, number: int, packet_bytes: int | None = None) -> int:
        """Like `EchoSocket.send`, but also returns the errno if the interface, source or address family is missing."""
        ipv6 = ":" in destination
        if ipv6 not in self._sockets:
            try:
                opened = EchoSocket(self._source, destination, self._device, self._namespace)
                opened.listen(self._on_readable)
            except KernelRefused as error:
                return error.errno or errno.EIO
            self._sockets[ipv6] = opened
        return self._sockets[ipv6].send(destination, number, packet_bytes)

    def discard(self, destination: str) -> None:
        """Close the socket for `destination`, so that the next request binds to the current interface."""
        if (sock := self._sockets.pop(":" in destination, None)) is not None:
            sock.close()

    def receive(self, on_reply: Callable[[int, str], bool | None]) -> None:
        """Call `EchoSocket.receive` on each socket."""
        for sock in self._sockets.values():
            sock.receive(on_reply)

    def close(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].close()
