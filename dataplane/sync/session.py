"""The conntrack sync protocol between two authenticated gateways: entries, deletions, keepalives and full resyncs."""

import os
import select
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import IntEnum

from dataplane.conntrack import wire
from dataplane.sync.replication import Replicator
from fsm.types import SyncState

PollEntry = tuple[socket.socket, int, Callable[[], None]]
"""A socket, the poll events to wait for, and their handler."""
FRAME = struct.Struct("!BH")
"""The header of a frame: its kind, and the length of its payload."""
_TLS_RECORD_BYTES, _RECORDS_PER_READ = 16_384, 4


class Channel:
    """A non-blocking TLS connection to a peer gateway, from TCP setup onwards. Methods raise OSError if it fails."""

    def __init__(self, connection: socket.socket, context: ssl.SSLContext, now: float) -> None:
        self.socket, self._context, self.opened_s = connection, context, now
        self.authenticated = False
        self._handshake_events = select.POLLOUT
        self._input, self._output = bytearray(), bytearray()

    @property
    def backlog(self) -> int:
        """Bytes that are queued and that the kernel has not accepted yet."""
        return len(self._output)

    @property
    def events(self) -> int:
        """The poll() event mask that the socket needs to continue its TLS handshake or to transfer data."""
        if not self.authenticated:
            return self._handshake_events
        return select.POLLIN | (select.POLLOUT if self._output else 0)

    def handshake(self) -> None:
        """Advance the handshake as far as possible without blocking; `authenticated` is set when it is done."""
        if not isinstance(self.socket, ssl.SSLSocket):
            if code := self.socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            server = self._context.protocol == ssl.PROTOCOL_TLS_SERVER
            self.socket = self._context.wrap_socket(self.socket, server, do_handshake_on_connect=False)
        try:
            self.socket.do_handshake()
        except ssl.SSLWantReadError:
            self._handshake_events = select.POLLIN
        except ssl.SSLWantWriteError:
            self._handshake_events = select.POLLOUT
        else:
            self.authenticated = True

    def queue(self, kind: int, payload: bytes) -> None:
        self._output += FRAME.pack(kind, len(payload)) + payload

    def flush(self) -> None:
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while self._output:
                del self._output[: self.socket.send(self._output[:_TLS_RECORD_BYTES])]

    def receive(self) -> list[tuple[int, bytes]]:
        """Return (kind, payload) for each complete frame received.

        Reads a bounded amount, so that one peer cannot starve the others.
        """
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            for _ in range(_RECORDS_PER_READ):
                # Whole records only: poll would not see the rest of one inside OpenSSL.
                if not (data := self.socket.recv(_TLS_RECORD_BYTES)):
                    raise ConnectionError("the peer closed the connection")
                self._input += data
        frames = []
        while len(self._input) >= FRAME.size:
            kind, length = FRAME.unpack_from(self._input)
            if len(self._input) < (end := FRAME.size + length):
                break
            frames.append((kind, bytes(self._input[FRAME.size : end])))
            del self._input[:end]
        return frames


PEER_TIMEOUT_S = 3.0
"""A peer that sends nothing for this long is disconnected. Keepalives are sent every second."""
LAGGING_S, _MAX_LAG_S, _MAX_BACKLOG_BYTES = 2.0, 10.0, 32 << 20
"""The lag from which a peer is reported, and the lag and backlog at which a full resync replaces the queue."""
_RESYNC_TIMEOUT_S = 30.0
_RECORDS_PER_FRAME = 180
_SERIAL = struct.Struct("!Q")


class Frame(IntEnum):
    """The frame types of the conntrack sync protocol. Receivers skip unknown types, so later versions can add some."""

    ENTRIES = 1
    DELETIONS = 2
    PING = 3
    PONG = 4
    RESYNC_REQUEST = 5
    RESYNC_DONE = 6
    BRIEF_FLOWS = 7
    """Translations that ended before they could be sent. They go into the translation log only."""


class Session:
    """The conntrack sync state of one peer connection. Each side starts by requesting the other's whole table."""

    def __init__(self, channel: Channel, replicator: Replicator, now: float) -> None:
        self.channel, self._replicator = channel, replicator
        self._received_s, self._state = now, SyncState.SILENT
        self._pings_s: deque[float] = deque()
        self._round_trip_s = 0.0
        self._serial = 0
        self._waiting_since_s: float | None = None
        self.resync_request: bytes | None = None
        """The peer's latest resync request that no table dump has started to answer."""
        self._request_in_progress: bytes | None = None
        self.request_resync(now)

    def send(self, kind: Frame, records: Sequence[bytes]) -> None:
        """Queue encoded conntrack records for the peer, batched into frames of type `kind`."""
        for first in range(0, len(records), _RECORDS_PER_FRAME):
            self.channel.queue(kind, b"".join(records[first : first + _RECORDS_PER_FRAME]))

    def request_resync(self, now: float) -> None:
        self._serial += 1
        self._waiting_since_s = self._waiting_since_s or now
        self.channel.queue(Frame.RESYNC_REQUEST, _SERIAL.pack(self._serial))

    def begin_resync(self) -> None:
        """Record that a full dump of the local conntrack table is starting, to answer the peer's resync request."""
        self._request_in_progress, self.resync_request = self.resync_request, None

    def end_resync(self) -> None:
        """Queue RESYNC_DONE for the peer if it had requested the conntrack table dump that just finished."""
        if self._request_in_progress is not None:
            self.channel.queue(Frame.RESYNC_DONE, self._request_in_progress)
            self._request_in_progress = None

    def keep_alive(self, now: float) -> None:
        """Queue a ping to the peer gateway. Raises TimeoutError if it is silent or its replication lag is too high."""
        if now - self._received_s > PEER_TIMEOUT_S:
            raise TimeoutError(f"nothing received for {PEER_TIMEOUT_S:.0f} s")
        if self.lag_s(now) > _MAX_LAG_S or self.channel.backlog > _MAX_BACKLOG_BYTES:
            raise TimeoutError("the peer is too far behind")
        self._pings_s.append(now)
        self.channel.queue(Frame.PING, b"")

    def lag_s(self, now: float) -> float:
        """Return the peer's replication lag in seconds, measured by pings that queue behind the conntrack entries."""
        return max(self._round_trip_s, now - self._pings_s[0] if self._pings_s else 0.0)

    def state(self, now: float) -> SyncState:
        """Return whether conntrack sync with this peer is silent, in its first resync, up to date or lagging."""
        overdue = now - (self._waiting_since_s or now) > _RESYNC_TIMEOUT_S
        if self._state is SyncState.OK and (overdue or self.lag_s(now) > LAGGING_S):
            return SyncState.LAGGING
        return self._state

    def exchange(self, now: float) -> None:
        """Process the peer's frames and send the queued ones. Raises OSError, or ValueError for a malformed frame."""
        entries = bytearray()
        for kind, payload in self.channel.receive():
            self._received_s = now
            if self._state is SyncState.SILENT:  # only now does a TLS client know that its certificate was accepted
                self._state = SyncState.SYNCING
            if kind == Frame.ENTRIES:
                entries += payload
            else:
                self._install(entries)
                self._handle(kind, payload, now)
        self._install(entries)
        self.channel.flush()

    def _install(self, entries: bytearray) -> None:
        if entries:
            ended = self._replicator.install(wire.unpack(bytes(entries), self._replicator.mask))
            self.send(Frame.DELETIONS, ended)
            entries.clear()

    def _handle(self, kind: int, payload: bytes, now: float) -> None:
        if kind == Frame.DELETIONS:
            self._replicator.delete(flow for _, flow in wire.unpack(payload, self._replicator.mask))
        elif kind == Frame.BRIEF_FLOWS and self._replicator.recorder is not None:
            self._replicator.recorder.passed(flow for _, flow in wire.unpack(payload, self._replicator.mask))
        elif kind == Frame.PING:
            self.channel.queue(Frame.PONG, b"")
        elif kind == Frame.PONG and self._pings_s:
            self._round_trip_s = now - self._pings_s.popleft()
        elif kind == Frame.RESYNC_REQUEST:
            self.resync_request = payload
        elif kind == Frame.RESYNC_DONE:
            latest = payload == _SERIAL.pack(self._serial)
            self._state, self._waiting_since_s = SyncState.OK, None if latest else now
