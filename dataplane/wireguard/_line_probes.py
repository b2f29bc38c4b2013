"""Line probes show from which address a new flow of a gateway would reach an edge, without touching its tunnel.

1. The edge sends a `Request` through the tunnel, as an ICMP echo to the gateway's probe responder.
2. The gateway sends its token from new ports to the tunnel's endpoint, where WireGuard ignores it.
3. If the tunnel should move, the edge answers on these flows with the consent, which has only travelled encrypted.

No step needs a firewall rule that the tunnel and its probes do not need. Errors are OSError or KernelRefused.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NamedTuple

from dataplane.host.namespace import in_namespace, namespace_path
from dataplane.host.socket_filter import attach
from dataplane.probe.icmp import checksum
from dataplane.wireguard._raw_udp import (
    NEXT_1,
    NEXT_4,
    SKIP_IPV4_HEADER,
    Datagram,
    Peer,
    Tap,
    all_of,
    family_of,
    open_sender,
    send,
    watching,
)

TIMEOUT_S = 2.5
"""For the flows to arrive: 300 ms of round trip plus a one-second queue each way."""
_MAGIC = b"bgl1"
_ECHO_REQUEST = 8
_ICMP, _REQUEST = struct.Struct("!BBH4s"), struct.Struct("!4s12s12sB")
_IP_PKTINFO, _READ_LIMIT = 8, 64


class Request(NamedTuple):
    token: bytes
    consent: bytes
    flows: int


class LineProbe:
    """An edge's end of one probe, for the tunnel on `port` that now comes from the address `current`."""

    def __init__(self, port: int, current: str, flows: int) -> None:
        self._port, self._family = port, family_of(current)
        self._request = Request(os.urandom(12), os.urandom(12), flows)
        self._arrived: dict[bytes, Datagram] = {}
        self._complete = asyncio.Event()

    async def sources(self, device: str, source: str, responder: str) -> list[str]:
        """Send the request from `source` into the tunnel `device`, and return the address of each flow that arrives."""
        body, identity = _REQUEST.pack(_MAGIC, *self._request), os.urandom(4)
        sum_ = checksum(_ICMP.pack(_ECHO_REQUEST, 0, 0, identity) + body)
        with Tap(self._family, self._port, _MAGIC) as tap:
            tap.deliver(self._receive)
            with socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
                sock.bind((source, 0))
                sock.sendto(_ICMP.pack(_ECHO_REQUEST, 0, sum_, identity) + body, (responder, 0))
            await _wait(self._complete, TIMEOUT_S)
        return [each.source[0] for each in self._arrived.values()]

    def _receive(self, datagram: Datagram) -> None:
        start, number = datagram.payload[:-1], datagram.payload[-1:]
        if start == _MAGIC + self._request.token and number[0] < self._request.flows:
            self._arrived.setdefault(number, datagram)
            if len(self._arrived) == self._request.flows:
                self._complete.set()

    def consent(self) -> None:
        """Tell the gateway to move the tunnel to one of the flows that arrived."""
        for each in self._arrived.values():
            with open_sender(self._family) as sender:
                sender.bind((each.destination[0], 0))  # a host with several uplinks routes by the source
                send(sender, Datagram(each.destination, each.source, _MAGIC + self._request.consent))


class RequestListener:
    """Passes the requests that reach a gateway's probe responder to `on_request`, with their source addresses."""

    def __init__(self, namespace: str, on_request: Callable[[str, Request], None]) -> None:
        self._namespace, self._on_request = namespace, on_request
        self._inode: int | None = None
        self._cleanup = ExitStack()

    def ensure(self) -> None:
        """Listen in the responder's namespace, also if that has been replaced. Without one, stop listening."""
        path = namespace_path(self._namespace)
        inode = path.stat().st_ino if path.exists() else None
        if inode != self._inode:
            self.close()
            if inode is not None:
                self._open()
            self._inode = inode

    def close(self) -> None:
        self._cleanup.close()
        self._inode = None

    def _open(self) -> None:
        with ExitStack() as stack:
            with in_namespace(self._namespace):
                sock = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP))
            sock.setblocking(False)
            conditions = (NEXT_1, 0, _ECHO_REQUEST), (NEXT_4, _ICMP.size, int.from_bytes(_MAGIC))
            attach(sock, all_of(SKIP_IPV4_HEADER, *conditions))  # the other probes must not wake the agent
            stack.enter_context(watching(sock, lambda: self._read(sock)))
            self._cleanup = stack.pop_all()

    def _read(self, sock: socket.socket) -> None:
        for _ in range(_READ_LIMIT):
            try:
                data, (source, _) = sock.recvfrom(256)
            except OSError:
                return
            body = data[(data[0] & 0x0F) * 4 + _ICMP.size :]
            if len(body) == _REQUEST.size and body.startswith(_MAGIC):
                self._on_request(source, Request(*_REQUEST.unpack(body)[1:]))


class NewFlow:
    """A gateway's end of one flow to `edge`, from a new port."""

    def __init__(self, edge: Peer) -> None:
        self._edge = edge
        self._received: dict[bytes, object] = {}
        """For each expected payload that has arrived: the interface and address at which it did."""
        self._expected, self._arrived = b"", asyncio.Event()
        with ExitStack() as stack:
            sock = self._socket = stack.enter_context(socket.socket(family_of(edge[0]), socket.SOCK_DGRAM))
            sock.setblocking(False)
            if sock.family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            else:
                sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
            sock.connect(edge)
            self.local: Peer = sock.getsockname()[:2]
            stack.enter_context(watching(sock, self._read))
            self._cleanup = stack.pop_all()

    def send(self, request: Request, number: int) -> None:
        self._expected = _MAGIC + request.consent
        self._socket.send(_MAGIC + request.token + bytes((number,)))

    async def has_consent(self) -> bool:
        """Wait for the edge's answer, which it sends only once it has waited for all flows."""
        return await _wait(self._arrived, 2 * TIMEOUT_S)

    async def can_relay(self) -> bool:
        """Test, after the consent, that a datagram which this host sends in the edge's name arrives as that one did.

        A firewall or NAT on this host may drop or alter it. WireGuard would then reply to the wrong port or interface.
        """
        genuine = self._received[self._expected]
        self._expected = os.urandom(16)
        self._arrived.clear()
        with suppress(OSError), open_sender(self._socket.family) as sender:
            send(sender, Datagram(self._edge, self.local, self._expected))
            await _wait(self._arrived, 0.5)
        return self._received.get(self._expected) == genuine

    def close(self) -> None:
        self._cleanup.close()

    def _read(self) -> None:
        for _ in range(_READ_LIMIT):
            try:
                data, control, _flags, _sender = self._socket.recvmsg(256, socket.CMSG_SPACE(20))
            except OSError:
                return
            if data == self._expected:
                self._received[data] = control
                self._arrived.set()


async def _wait(event: asyncio.Event, timeout_s: float) -> bool:
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()
