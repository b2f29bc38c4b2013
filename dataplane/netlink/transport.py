"""The netlink transport of every protocol (netlink(7)): requests, batches, dumps and subscriptions.

The kernel executes a request and queues its reply within send(), and prepares each further part of a dump within
recv(). So nothing here waits: a reply that is not queued will never come.
"""

import errno
import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from weakref import WeakKeyDictionary

from dataplane.errors import KernelError, KernelRefused, KernelTimeout
from dataplane.host.namespace import in_namespace
from dataplane.host.readable import Readable
from dataplane.host.socket_filter import Instruction, attach
from dataplane.host.sockets import set_receive_buffer
from dataplane.netlink import wire

NETLINK_SOCK_DIAG, NETLINK_NETFILTER, NETLINK_GENERIC = 4, 12, 16
DUMP_ATTEMPTS = 5
_SOL_NETLINK, _ADD_MEMBERSHIP, _GET_STRICT_CHK = 270, 1, 12
_DATAGRAM_BYTES, _REPLY_BYTES = 1 << 17, 1 << 16
"""The largest part of a dump or event, and the largest reply to any other request."""
_route_ports = WeakKeyDictionary[socket.socket, int]()
"""The port id of each of this process's rtnetlink sockets."""


def open_socket(
    protocol: int,
    namespace: str | None = None,
    *,
    strict: bool = False,
    buffer_bytes: int = 0,
    groups: Iterable[int] = (),
    packet_filter: Sequence[Instruction] = (),
) -> socket.socket:
    """Open a non-blocking netlink socket that receives the events of `groups`.

    With `strict`, the kernel applies the filters in dump requests. Raises OSError, or KernelRefused for the namespace.
    """
    with ExitStack() as on_error:
        with in_namespace(namespace):
            sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
        on_error.callback(sock.close)
        if strict:
            sock.setsockopt(_SOL_NETLINK, _GET_STRICT_CHK, 1)
        if buffer_bytes:
            set_receive_buffer(sock, buffer_bytes)
        if packet_filter:
            attach(sock, packet_filter)
        sock.bind((0, 0))  # before the memberships: it would clear them
        for group in groups:
            sock.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
        on_error.pop_all()
    if protocol == socket.NETLINK_ROUTE:
        _route_ports[sock] = sock.getsockname()[0]
    return sock


def is_own_route_port(port: int) -> bool:
    """Whether this process caused an rtnetlink event with that port id."""
    return port in _route_ports.values()


def kernel_error(error: OSError, op: object) -> KernelError:
    """Translate an error of `NetlinkSocket`. If a reply was lost, the outcome is unknown, as after a timeout."""
    if error.errno in (errno.EAGAIN, errno.ENOBUFS):
        return KernelTimeout(op, 0)
    return KernelRefused(error.errno or 0, op)


class NetlinkSocket:
    """Sends synchronous requests over one netlink socket, which opens on first use. Not thread-safe.

    `ask` raises KernelRefused, and the other methods OSError. EAGAIN means that no complete reply came.
    """

    def __init__(
        self, protocol: int, namespace: str | None = None, *, strict: bool = False, buffer_bytes: int = 0
    ) -> None:
        self._connect = partial(open_socket, protocol, namespace, strict=strict, buffer_bytes=buffer_bytes)
        self._socket: socket.socket | None = None
        self._sequence = wire.FIRST_SEQUENCE

    def open(self) -> socket.socket:
        """Return the socket, opening it if necessary. It stays the same until `close`, also after an error."""
        if self._socket is None:
            self._socket = self._connect()
        return self._socket

    def close(self) -> None:
        """Close the socket; it opens again when needed."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def ask(self, kind: int, header: bytes, fields: Mapping[int, bytes], flags: int = 0) -> list[bytes]:
        """Encode a request with the attributes in `fields`, and send it as `request` does."""
        body = header + b"".join(wire.attribute(*each) for each in fields.items())
        try:
            return self.request(wire.message(kind, flags, body))
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"netlink request {kind}") from error

    def request(self, message: bytes) -> list[bytes]:
        """Send one request, and return the bodies of its replies. A dump that a change interrupted is repeated."""
        for _ in range(DUMP_ATTEMPTS):
            try:
                return list(self.stream(message))
            except InterruptedError:
                continue
        raise BlockingIOError(errno.EAGAIN, "every attempt at a netlink dump was interrupted")

    def stream(self, message: bytes) -> Iterator[bytes]:
        """Send one request, and yield the bodies of its replies. To abandon a dump, close the socket.

        Raises InterruptedError at the end of a dump that a concurrent change made inconsistent.
        """
        length, kind, flags, _sequence, _port = wire.HEADER.unpack_from(message)
        sent, dump, interrupted, done = self._reserve(1), flags & wire.DUMP, 0, False
        sock = self.open()
        sock.send(wire.HEADER.pack(length, kind, flags, sent, 0) + message[wire.HEADER.size :])
        while not done:
            for kind, flags, sequence, body in wire.frames(_receive(sock, _DATAGRAM_BYTES if dump else _REPLY_BYTES)):
                if sequence != sent:
                    continue
                interrupted |= flags & wire.DUMP_INTERRUPTED
                last = kind in (wire.NLMSG_DONE, wire.NLMSG_ERROR)
                done = last or not dump
                if not last:
                    yield body
                elif code := wire.error_code(body) or (errno.EINTR if interrupted else 0):
                    raise OSError(code, os.strerror(code))

    def batch[T](self, requests: Sequence[T], encode: Callable[[T, int], bytes]) -> list[bytes | int | None]:
        """Send requests in one datagram. `encode` takes a request and its sequence number.

        Returns for each the body of its reply, its errno, 0 for an acknowledgement, or None if there was no reply.
        """
        if not (count := len(requests)):
            return []
        sock, first = self.open(), self._reserve(count)
        results: list[bytes | int | None] = [None] * count
        sock.send(b"".join(map(encode, requests, range(first, first + count), strict=False)))
        try:
            while results[-1] is None:
                for kind, _flags, sequence, body in wire.frames(_receive(sock, _REPLY_BYTES)):
                    if 0 <= sequence - first < count:
                        results[sequence - first] = wire.error_code(body) if kind == wire.NLMSG_ERROR else body
        except BlockingIOError:
            pass
        return results

    def _reserve(self, count: int) -> int:
        """Return the first of `count` fresh sequence numbers, which have 32 bits."""
        first = 1 + (self._sequence if self._sequence + count < 1 << 32 else wire.FIRST_SEQUENCE)
        self._sequence = first + count - 1
        return first


def _receive(sock: socket.socket, size: int) -> bytes:
    try:
        return sock.recv(size)
    except OSError as error:
        if error.errno == errno.ENOBUFS:  # the kernel now drops all replies until the queue is empty
            with suppress(OSError):
                while sock.recv(1):
                    pass
        raise


class Subscription:
    """Passes the datagrams of a socket from `open_socket` to a callback, from the event loop. It owns the socket."""

    def __init__(
        self, sock: socket.socket, on_data: Callable[[bytes], None], on_error: Callable[[int], None], batch: int
    ) -> None:
        """Start reading, at most `batch` datagrams per turn of the loop. Raises KernelRefused.

        `on_error` gets the errno of a failed read. ENOBUFS means that events were dropped; other errors are permanent.
        """
        self.socket, self._on_data, self._on_error = sock, on_data, on_error
        try:
            self._readable = Readable(sock.fileno(), lambda: self.read(batch))
        except KernelRefused:
            sock.close()
            raise

    def read(self, limit: int) -> bool:
        """Handle at most `limit` queued datagrams, and return whether more may follow."""
        for _ in range(limit):
            if self.socket.fileno() < 0:  # a callback has closed it
                return False
            try:
                data = self.socket.recv(_DATAGRAM_BYTES)
            except OSError as error:
                if error.errno != errno.EAGAIN:
                    self._on_error(error.errno or 0)
                return False
            self._on_data(data)
        return True

    def close(self) -> None:
        """Stop reading, and close the socket."""
        self._readable.close()
        self.socket.close()
