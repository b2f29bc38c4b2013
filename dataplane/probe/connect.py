"""TCP probes: a handshake that the server's program never sees, and a periodic connect through a gateway's tunnel.

The ICMP probe is one long-lived flow, so it misses a firewall that passes established flows and blocks new ones.
`ConnectProbe` uses a new source port each time. Nothing listens on the responder, so a TCP reset from behind the
gateway counts as success.
"""

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Literal
from zlib import crc32

from dataplane.host import socket_filter
from dataplane.host.namespace import call_in_namespace, in_namespace
from dataplane.probe.timer import Timer
from dataplane.probe.window import next_probe_time
from fsm.ports import Clock

INTERVAL_S, PASSING_INTERVAL_S = 1.0, 2.0
"""The probe interval, and the longer one used while it passes. One attempt costs as much as a dozen ICMP probes."""
RESTING_SKIPS = 3
"""The attempts that are left out after each one, while the tunnel rests and no client connects."""
FAILING_AFTER = 4
"""Misses in a row that mean failing.

That detects a firewall in 5 to 7 s; at 2 % loss each way, it gives a false alarm once in several days.
"""
RECOVERED_AFTER = 3
"""Successes in a row, over about 4 s, in which other tunnels recover from the same fault."""
MAX_OPEN_ATTEMPTS = 3
"""Attempts whose reply is awaited at a time: behind a full queue it may take seconds."""
PORT = 443
"""The port most clients use. A firewall that admits it for services should admit it for the responder too."""

ConnectStatus = Literal["passing", "failing", "unknown"]

_RECVERR = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}
"""IP_RECVERR and IPV6_RECVERR (ip(7)), which queue ICMP errors so that they can be distinguished from a reset."""
_MSG_ERRQUEUE = 0x2000
_NONBLOCKING_STREAM, _RESET_ON_CLOSE = socket.SOCK_STREAM | socket.SOCK_NONBLOCK, struct.pack("ii", 1, 0)
_TTL, _HOP_LIMIT = 8, 7
_INITIAL_HOP_LIMITS = (64, 128, 255)
"""Initial hop limits. A reset that has one was not forwarded, so it came from a firewall, not the responder."""


class Rejected(ConnectionRefusedError):
    """A TCP connection drew ICMP port unreachable. That is a firewall's answer: a closed port sends a reset."""


async def connect(sock: socket.socket, address: str, port: int) -> None:
    """Connect a non-blocking TCP socket. Raises Rejected or another OSError."""
    receive_errors = _RECVERR[sock.family]
    sock.setsockopt(*receive_errors, 1)
    try:
        await asyncio.get_running_loop().sock_connect(sock, (address, port))
    except ConnectionRefusedError as error:
        with suppress(BlockingIOError):
            if sock.recvmsg(1, 512, _MSG_ERRQUEUE)[1]:
                raise Rejected(*error.args) from None
        raise
    sock.setsockopt(*receive_errors, 0)


def half_open_socket(address: str, namespace: str | None) -> socket.socket:
    """Return a non-blocking TCP socket of the family of `address`, whose connection the server never accepts.

    The kernel delays the handshake's last ACK by 200 ms. Closing the socket before that sends a reset instead, so the
    server's kernel discards the request and its program has nothing to count or log.
    """
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, _NONBLOCKING_STREAM)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
    return sock


async def handshake(
    address: str,
    port: int,
    timeout_s: float,
    *,
    source: tuple[str, int] | None = None,
    namespace: str | None = None,
    device: str = "",
) -> tuple[str, int]:
    """Wait for the SYN-ACK of a TCP port, and reset the connection before the server's program can accept it.

    `address` is an IP address. Returns the source address and port. Raises OSError, such as ConnectionRefusedError or
    TimeoutError, and KernelRefused if `namespace` cannot be entered.
    """
    with await call_in_namespace(namespace, partial(_send_syn, address, port, source, device)) as sock:
        # While the other handshakes of a batch were sent, most hosts on a LAN have answered. Waiting costs far more.
        if not _is_connected(sock):
            async with asyncio.timeout(timeout_s):
                await connect(sock, address, port)
        own_address, own_port, *_ = sock.getsockname()
        return own_address, own_port


def _send_syn(address: str, port: int, source: tuple[str, int] | None, device: str) -> socket.socket:
    """Return a `half_open_socket` that has begun to connect. `connect` awaits the result. Raises OSError."""
    sock = half_open_socket(address, None)
    try:
        sock.setsockopt(*_RECVERR[socket.AF_INET6 if ":" in address else socket.AF_INET], 1)
        if device:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        if source is not None:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(source)
        if (code := sock.connect_ex((address, port))) not in (0, errno.EINPROGRESS):
            raise OSError(code, os.strerror(code))
    except BaseException:
        sock.close()
        raise
    return sock


def _is_connected(sock: socket.socket) -> bool:
    """Unlike SO_ERROR, this leaves a failed connection its error."""
    try:
        sock.getpeername()
    except OSError:
        return False
    return True


class ConnectProbe:
    """The TCP probe of one tunnel. `missed` counts misses in a row; `has_replied` is set by the first success."""

    def __init__(
        self,
        device: str,
        source: str,
        destination: str,
        clock: Clock,
        on_change: Callable[[], None],
        namespace: str | None = None,
    ) -> None:
        """Set up a TCP probe from `source` to `destination` through the tunnel `device`.

        `on_change` is called from the event loop when replies start or stop. It must not block.
        """
        self._device, self._source, self._destination = device, source, destination
        self._family = socket.AF_INET6 if ":" in destination else socket.AF_INET
        self._phase = crc32(device.encode()) / 2**32
        self._clock, self._on_change, self._namespace = clock, on_change, namespace
        self._tick_timer = Timer(clock, self._tick)
        self._attempts: list[socket.socket] = []
        self.missed = 0
        self.has_replied = False
        self.recovering = 0
        """The successes that it still needs after a miss, before it counts as proof against another tunnel."""
        self.is_unused_since: Callable[[float], bool] = lambda since_s: False
        """Returns whether the tunnel rests, and no client has connected since then."""
        self._attempted_s, self._skipped = -inf, 0

    @property
    def status(self) -> ConnectStatus:
        """`unknown` until the first reply, then `failing` after FAILING_AFTER misses in a row, otherwise `passing`."""
        if not self.has_replied:
            return "unknown"
        return "failing" if self.missed >= FAILING_AFTER else "passing"

    def start(self) -> None:
        """Start periodic TCP connection attempts. A missing interface or address counts as a miss, not an error."""
        self._connect()

    def close(self) -> None:
        self._tick_timer.cancel()
        self._close_attempts()

    def _tick(self) -> None:
        before = self.missed, self.has_replied
        if self._skipped or any(_reached_responder(attempt) for attempt in self._attempts):
            self.missed, self.has_replied, self.recovering = 0, True, max(self.recovering - 1, 0)
            self._close_attempts()
        else:
            self.missed, self.recovering = self.missed + 1, RECOVERED_AFTER
            self._close_attempts(keep=MAX_OPEN_ATTEMPTS - 1)
        self._connect()
        if (self.missed, self.has_replied) != before and self.missed in (0, FAILING_AFTER):
            self._on_change()

    def _connect(self) -> None:
        """Start a non-blocking TCP connect through the tunnel, and set the timer that checks its result."""
        interval_s = PASSING_INTERVAL_S if self.status == "passing" and not self.missed else INTERVAL_S
        self._tick_timer.schedule(next_probe_time(self._clock.now(), interval_s, self._phase * interval_s))
        is_sound = interval_s == PASSING_INTERVAL_S and not self.recovering
        if is_sound and self._skipped < RESTING_SKIPS and self.is_unused_since(self._attempted_s):
            self._skipped += 1
            return
        self._attempted_s, self._skipped = self._clock.now(), 0
        with suppress(OSError):  # EINPROGRESS; or there is no such device or address, which counts as a missing reply
            with in_namespace(self._namespace):
                attempt = socket.socket(self._family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
            self._attempts.append(attempt)
            attempt.setblocking(False)
            socket_filter.attach(attempt, _forwarded(_HOP_LIMIT if self._family == socket.AF_INET6 else _TTL))
            attempt.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self._device.encode())
            attempt.setsockopt(*_RECVERR[self._family], 1)
            attempt.bind((self._source, 0))
            attempt.connect((self._destination, PORT))

    def _close_attempts(self, keep: int = 0) -> None:
        while len(self._attempts) > keep:
            self._attempts.pop(0).close()


def _forwarded(offset: int) -> tuple[socket_filter.Instruction, ...]:
    """Build a BPF filter that accepts only forwarded packets. `offset` locates the hop limit in the IP header."""
    count = len(_INITIAL_HOP_LIMITS)
    return (
        (socket_filter.LOAD_1, 0, 0, socket_filter.NETWORK_HEADER + offset),
        *((socket_filter.IS, count - number, 0, limit) for number, limit in enumerate(_INITIAL_HOP_LIMITS)),
        (socket_filter.RETURN, 0, 0, socket_filter.ALL),
        (socket_filter.RETURN, 0, 0, socket_filter.NOTHING),
    )


def _reached_responder(sock: socket.socket) -> bool:
    """Whether the responder reset or accepted the connection. An ICMP reject is a firewall's and does not count."""
    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code not in (0, errno.ECONNREFUSED):
        return False
    try:
        if code == 0:
            sock.getpeername()  # an accepted connection counts too
            return True
        return not sock.recvmsg(1, 512, _MSG_ERRQUEUE)[1]
    except OSError as error:
        return code != 0 and error.errno == errno.EAGAIN
