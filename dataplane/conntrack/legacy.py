"""Conntrack sync over unauthenticated UDP multicast, used only in a rolling upgrade from a release without TLS.

Its socket exists only while the configuration lists a peer without a certificate; no packet can open it.
"""

import os
import select
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from dataplane.conntrack import wire
from dataplane.conntrack.channel import PollEntry
from dataplane.conntrack.control import GROUP, PORT, PeerStatus, SyncConfig, SyncStatus
from dataplane.conntrack.replication import Replicator
from dataplane.conntrack.session import PEER_TIMEOUT_S
from dataplane.host.sockets import set_receive_buffer
from fsm.ports import Clock
from fsm.types import SyncState

MIN_UDP_TIMEOUT_S = 60
"""The shortest timeout that a legacy peer gives to the replica of a live UDP flow."""
_HEADER = struct.Struct("!4sBBHI8s")
"""Magic, version, kind, padding, sequence number, and the sender's process ID."""
_MAGIC, _VERSION = b"bgpc", 1
_ENTRIES, _KEEPALIVE, _RESYNC_REQUEST, _RESYNC_BEGIN, _RESYNC_DONE = range(5)
_RECORDS_PER_DATAGRAM, _MAX_BYTES, _MAX_SENDERS = 15, 1400, 255
_BUFFER_BYTES = 64 << 20
_RETRY_S = 5.0


@dataclass
class _Sender:
    process: bytes
    sequence: int
    received_s: float
    complete: bool = False
    """Whether we have had its whole table, and missed no datagram since."""
    resyncing: bool = False
    """Whether it is sending its whole table, of which we have missed nothing so far."""


class LegacyTransport:
    """Exchanges conntrack entries by UDP multicast with peers without a certificate. Counts failures in `status`."""

    def __init__(self, replicator: Replicator, status: SyncStatus, clock: Clock) -> None:
        self._replicator, self._status, self._clock = replicator, status, clock
        self._socket: socket.socket | None = None
        self._names: dict[str, str] = {}
        self._any_sender = False
        self._senders: dict[str, _Sender] = {}
        self._process, self._sequence = os.urandom(8), 0
        self._next_request_s = 0.0
        self.resync_requested = False
        """Whether a peer waits for a full resync."""

    def configure(self, config: SyncConfig) -> None:
        """Open the multicast socket if this gateway or a configured peer lacks TLS, and close it otherwise."""
        self._names = {peer.address: peer.name for peer in config.peers if not peer.certificate}
        # Between a package upgrade and its restart, an agent from before TLS may start this code. It lists no peers.
        self._any_sender = not config.key_file
        if not (self._names or self._any_sender):
            self.close()
        elif self._socket is None and ":" not in config.address:
            self._socket, self.resync_requested = _join(config), True

    def close(self) -> None:
        """Close the socket, which discards queued datagrams."""
        if self._socket is not None:
            self._socket.close()
        self._socket, self._senders = None, {}

    def watches(self) -> Iterator[PollEntry]:
        """Yield (socket, poll events, handler) for the multicast socket, if it is open."""
        if self._socket is not None:
            yield self._socket, select.POLLIN, partial(self._receive, self._socket)

    def tick(self, now: float) -> None:
        """Multicast a keepalive, and request the peers' conntrack tables until all arrive. Called every second."""
        self._senders = {ip: sender for ip, sender in self._senders.items() if now - sender.received_s < PEER_TIMEOUT_S}
        if now >= self._next_request_s and not all(sender.complete for sender in self._senders.values()):
            self.request_resync(now)
        self._send(_KEEPALIVE)

    def peers(self) -> dict[str, PeerStatus]:
        """Return the sync status of each peer gateway that uses multicast, by name."""
        statuses = {}
        for address in self._senders if self._any_sender else self._names:
            state, error = SyncState.SILENT, f"nothing received on {GROUP}, UDP port {PORT}"
            if sender := self._senders.get(address):
                state, error = SyncState.OK if sender.complete else SyncState.SYNCING, ""
            statuses[self._names.get(address, address)] = PeerStatus(address, state, encrypted=False, error=error)
        return statuses

    def send(self, records: Sequence[bytes]) -> None:
        """Multicast encoded conntrack entries to the peers. The legacy protocol cannot carry deletions."""
        for first in range(0, len(records) if self._socket else 0, _RECORDS_PER_DATAGRAM):
            self._sequence = self._sequence + 1 & 0xFFFFFFFF
            self._send(_ENTRIES, b"".join(records[first : first + _RECORDS_PER_DATAGRAM]))

    def request_resync(self, now: float) -> None:
        """Ask the multicast peers to send their whole conntrack tables."""
        self._next_request_s = now + _RETRY_S
        self._send(_RESYNC_REQUEST)

    def begin_resync(self) -> None:
        """Tell the multicast peers that a full dump of the local conntrack table is starting."""
        self.resync_requested = False
        self._send(_RESYNC_BEGIN)

    def end_resync(self) -> None:
        """Tell the multicast peers that the full dump of the local conntrack table is complete."""
        self._send(_RESYNC_DONE)

    def _send(self, kind: int, records: bytes = b"") -> None:
        if self._socket is not None:
            header = _HEADER.pack(_MAGIC, _VERSION, kind, 0, self._sequence, self._process)
            with suppress(OSError):  # peers notice the gap in the sequence
                self._socket.sendto(header + records, (GROUP, PORT))

    def _receive(self, source: socket.socket) -> None:
        try:
            data, (address, _) = source.recvfrom(_MAX_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:  # a bad checksum
            return
        if address not in self._names and not (self._any_sender and len(self._senders) < _MAX_SENDERS):
            return  # not counted: upgraded gateways, and other groups, send to the same address
        try:
            magic, version, kind, _, sequence, process = _HEADER.unpack_from(data)
            if (magic, version) != (_MAGIC, _VERSION) or kind > _RESYNC_DONE:
                raise ValueError("unknown protocol")
            entries = wire.unpack(data[_HEADER.size :], self._replicator.mask) if kind == _ENTRIES else ()
        except (ValueError, struct.error):
            self._status.strange += 1
            return
        self._track(address, process, kind, sequence)
        self._replicator.install(entries)

    def _track(self, address: str, process: bytes, kind: int, sequence: int) -> None:
        """Update a peer's state from one datagram header: detect restarts and lost datagrams, and track resyncs."""
        sender, now = self._senders.get(address), self._clock.now()
        if sender is None or sender.process != process:
            sender = self._senders[address] = _Sender(process, sequence, now)
        elif sequence != sender.sequence + (kind == _ENTRIES) & 0xFFFFFFFF:
            self._status.lost += 1
            sender.complete = sender.resyncing = False
        sender.sequence, sender.received_s = sequence, now
        if kind == _RESYNC_REQUEST:
            self.resync_requested = True
        elif kind == _RESYNC_BEGIN:
            sender.resyncing = True
        elif kind == _RESYNC_DONE:
            sender.complete, sender.resyncing = sender.complete or sender.resyncing, False


def _join(config: SyncConfig) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, config.interface.encode())
    set_receive_buffer(sock, _BUFFER_BYTES)
    member = struct.pack("=4s4si", *map(socket.inet_aton, (GROUP, config.address)), 0)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, member)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(config.address))
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
    sock.bind((GROUP, PORT))
    return sock
