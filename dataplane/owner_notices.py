"""Owner notices: UDP datagrams in which an edge tells a gateway whether it routes a pool to it.

They travel inside the WireGuard tunnel, which authenticates them, and need neither etcd nor a leader. The edge also
forwards Internet traffic into that tunnel, so only datagrams with TTL 255 count (RFC 5082). Both ends send from and to
the same port, so that a stateful firewall on either takes what arrives for a reply and needs no rule.
"""

import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from hashlib import blake2s
from typing import NamedTuple

from dataplane.errors import KernelRefused
from dataplane.host.readable import Readable

PORT = 3779
INTERVAL_S, IDLE_INTERVAL_S = 0.25, 3.0
"""The edge repeats its notices this often, and sends them at once after a move."""
_MAGIC = b"bgo1"
_RECORD = struct.Struct("!8sQ?")
_PER_DATAGRAM, _READ_LIMIT = 64, 1024
_IP_RECVTTL, _TTL = 12, 255
_NOT_FORWARDED = [(socket.IPPROTO_IP, socket.IP_TTL, struct.pack("=i", _TTL))]


class Notice(NamedTuple):
    """An edge's message that tells a gateway whether it owns a pool in `epoch`. `pool` is the `pool_id` digest."""

    pool: bytes
    epoch: int
    owner: bool


def pool_id(name: str) -> bytes:
    """Return the 8-byte digest of a pool's name that identifies the pool in an edge's ownership datagrams."""
    return blake2s(name.encode(), digest_size=8).digest()


class TunnelSocket(ABC):
    """A UDP socket between the two ends of a tunnel. It reopens if the interface is recreated."""

    def __init__(self, device: str, local: str, remote: str, port: int) -> None:
        self.ends, self._port = (device, local, remote), port
        self._socket: socket.socket | None = None
        self._cleanup = ExitStack()
        self.refused = False
        """The peer's port is closed: its agent is down. The next notice resets this."""

    @abstractmethod
    def _receive(self, data: bytes) -> None:
        """Handle a datagram from the other end itself."""

    def _send(self, datagrams: Iterable[bytes]) -> None:
        try:
            sock = self._socket or self._open()
            sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)  # a pending ICMP error would fail this send
            for data in datagrams:
                sock.send(data)
        except OSError, KernelRefused:
            self.close()

    def close(self) -> None:
        """Close the socket. The next `send` opens a new one."""
        self._cleanup.close()
        self._socket = None

    def _open(self) -> socket.socket:
        device, local, remote = self.ends
        sock = self._socket = self._cleanup.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, _TTL)
        sock.setsockopt(socket.IPPROTO_IP, _IP_RECVTTL, 1)
        sock.bind((local, self._port))
        sock.connect((remote, self._port))
        self._cleanup.callback(Readable(sock.fileno(), lambda: self._read(sock)).close)
        return sock

    def _read(self, sock: socket.socket) -> None:
        for _ in range(_READ_LIMIT):
            try:
                data, ttl, _flags, _sender = sock.recvmsg(8192, socket.CMSG_SPACE(4))
            except OSError as error:
                self.refused |= isinstance(error, ConnectionRefusedError)
                return
            if ttl == _NOT_FORWARDED:
                self._receive(data)


class Channel(TunnelSocket):
    """Carries the notices of one tunnel. Received ones go to `on_notice`, or are discarded without it."""

    def __init__(self, device: str, local: str, remote: str, on_notice: Callable[[Notice], None] | None = None) -> None:
        super().__init__(device, local, remote, PORT)
        self._on_notice = on_notice

    def send(self, notices: Sequence[Notice] = ()) -> None:
        """Send pool ownership notices to the other end of the tunnel, or a keepalive if `notices` is empty.

        Errors are treated as packet loss and not raised: the gateway reports when notices stop arriving.
        """
        batches = (notices[first : first + _PER_DATAGRAM] for first in range(0, len(notices) or 1, _PER_DATAGRAM))
        self._send(_MAGIC + b"".join(_RECORD.pack(*notice) for notice in batch) for batch in batches)

    def _receive(self, data: bytes) -> None:
        magic, records = data[: len(_MAGIC)], data[len(_MAGIC) :]
        if self._on_notice and magic == _MAGIC and not len(records) % _RECORD.size:
            self.refused = False
            for fields in _RECORD.iter_unpack(records):
                self._on_notice(Notice(*fields))
