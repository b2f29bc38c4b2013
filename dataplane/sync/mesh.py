"""Keeps one mutually authenticated TLS connection to each peer. Of two gateways, the lower address connects."""

import base64
import errno
import os
import select
import socket
import ssl
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from dataplane.host.tls import load_identity
from dataplane.sync.control import PORT, PeerStatus, SyncConfig, SyncStatus
from dataplane.sync.replication import Replicator
from dataplane.sync.session import PEER_TIMEOUT_S, Channel, PollEntry, Session
from dataplane.wireguard.keys import PrivateKey, read_private_key
from fsm.ports import Clock
from fsm.records import SyncPeer
from fsm.types import SyncState

_PURPOSE = b"bgplb conntrack sync TLS identity 1"


class TlsIdentity:
    """The key and certificate that belong to a WireGuard key. `certificate` is DER in base64, as stored in etcd.

    The key is derived from the WireGuard key with HKDF (RFC 5869), so there is no second secret to store or rotate.
    Ed25519 signatures are deterministic, so the agent and the sync process compute the same certificate.
    """

    def __init__(self, wireguard_key: PrivateKey) -> None:
        seed = HKDF(SHA256(), 32, None, _PURPOSE).derive(bytes.fromhex(wireguard_key.secret_hex()))
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "bgplb")])
        self._certificate = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(name)
            .public_key(self._key.public_key())
            .serial_number(1)
            # Trust ends when the leader stops listing the certificate. A wrong clock must not end it.
            .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
            .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .sign(self._key, None)
        )
        self.certificate = base64.b64encode(self._certificate.public_bytes(Encoding.DER)).decode()

    def context(self, peer_certificate: str, *, server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context that presents this gateway's certificate and trusts only `peer_certificate`.

        Raises ValueError or SSLError if `peer_certificate` is malformed.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=base64.b64decode(peer_certificate, validate=True))
        if server:
            context.num_tickets = 0  # no resumption: every connection is authenticated in full
        key = self._key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        load_identity(context, key + self._certificate.public_bytes(Encoding.PEM))
        return context


_MAX_HANDSHAKES = 4
_SOCKET_BUFFER_BYTES = 128 << 10
"""Small, because new flows wait behind whatever a resync has put into the buffers."""


@dataclass
class _Peer:
    context: ssl.SSLContext | None = None
    """None if its address or certificate is unusable."""
    dial: bool = False
    session: Session | None = None
    handshakes: list[Channel] = field(default_factory=list)
    """Connections that are not authenticated yet. They never displace `session`."""
    error: str = "not connected yet"


class Mesh:
    """Manages the TLS listener and the conntrack sync connections to peer gateways.

    It counts failures in `status`.
    """

    def __init__(self, config: SyncConfig, replicator: Replicator, status: SyncStatus, clock: Clock) -> None:
        self._config, self._replicator, self._status, self._clock = config, replicator, status, clock
        self._peers: dict[SyncPeer, _Peer] = {}
        self._identity = TlsIdentity(read_private_key(Path(config.key_file)))
        self._listener = self._socket(PORT)
        self._listener.listen()

    @property
    def sessions(self) -> list[Session]:
        return [peer.session for peer in self._peers.values() if peer.session is not None]

    def configure(self, peers: Iterable[SyncPeer]) -> None:
        """Set the gateways to sync with, disconnecting any that was removed or changed its address or certificate."""
        before, specs = self._peers, dict.fromkeys(peers)
        self._peers = {spec: before.pop(spec) if spec in before else self._new_peer(spec) for spec in specs}
        for peer in before.values():
            self._disconnect(peer, "removed")
            for channel in peer.handshakes:
                channel.socket.close()

    def _new_peer(self, peer: SyncPeer) -> _Peer:
        try:
            ours, theirs = ip_address(self._config.address), ip_address(peer.address)
            if ours.version != theirs.version:
                return _Peer(error=f"its lan.address {theirs} is not an IPv{ours.version} address")
            dial = int(ours) < int(theirs)
            return _Peer(self._identity.context(peer.certificate, server=not dial), dial)
        except (ValueError, ssl.SSLError) as error:
            return _Peer(error=f"invalid address or certificate: {error}")

    def reset(self, reason: str) -> None:
        """Close all sync sessions and discard their queued data. Each peer then reconnects with a full resync."""
        for peer in self._peers.values():
            self._disconnect(peer, reason)

    def tick(self, now: float) -> None:
        """Send keepalives, close timed-out TLS connections and redial disconnected peers. Called once a second."""
        for spec, peer in self._peers.items():
            for channel in [pending for pending in peer.handshakes if now - pending.opened_s > PEER_TIMEOUT_S]:
                self._abandon(peer, channel, f"no reply on TCP port {PORT}")
            try:
                if peer.session is not None:
                    peer.session.keep_alive(now)
                elif peer.dial and not peer.handshakes:
                    self._connect(peer, spec.address)
            except OSError as error:
                self._disconnect(peer, str(error))

    def flush(self) -> None:
        """Send what is queued for the peers without waiting for the next poll."""
        for peer in self._peers.values():
            if peer.session is not None:
                try:
                    peer.session.channel.flush()
                except OSError as error:
                    self._disconnect(peer, str(error))

    def peers(self, now: float) -> dict[str, PeerStatus]:
        """Return the sync status of each peer gateway, by name."""
        return {
            spec.name: PeerStatus(spec.address, peer.session.state(now), round(peer.session.lag_s(now), 4))
            if peer.session is not None
            else PeerStatus(spec.address, SyncState.SILENT, error=peer.error)
            for spec, peer in self._peers.items()
        }

    def watches(self) -> Iterator[PollEntry]:
        """Yield (socket, poll events, handler) for each session, each unfinished TLS handshake and the listener."""
        for peer in self._peers.values():
            if peer.session is not None:
                channel = peer.session.channel
                yield channel.socket, channel.events, partial(self._exchange, peer, peer.session)
            for channel in peer.handshakes:
                yield channel.socket, channel.events, partial(self._handshake, peer, channel)
        yield self._listener, select.POLLIN, self._accept

    def _socket(self, port: int) -> socket.socket:
        address = self._config.address
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self._config.interface.encode())
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BUFFER_BYTES)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.bind((address, port))
        except OSError as error:
            sock.close()
            raise OSError(error.errno, f"cannot bind TCP port {port} on {address}: {error.strerror}") from error
        return sock

    def _connect(self, peer: _Peer, address: str) -> None:
        assert peer.context is not None
        connection = self._socket(0)
        if (code := connection.connect_ex((address, PORT))) not in (0, errno.EINPROGRESS):
            connection.close()
            raise OSError(code, os.strerror(code))
        peer.handshakes.append(Channel(connection, peer.context, self._clock.now()))

    def _accept(self) -> None:
        try:
            connection, (address, *_) = self._listener.accept()
        except BlockingIOError, ConnectionError:
            return
        peer = next((peer for spec, peer in self._peers.items() if spec.address == address), None)
        if peer is None or peer.context is None or peer.dial:
            self._status.strange += 1
            connection.close()
            return
        if len(peer.handshakes) == _MAX_HANDSHAKES:
            self._abandon(peer, peer.handshakes[0], "too many unfinished handshakes")
        connection.setblocking(False)
        peer.handshakes.append(Channel(connection, peer.context, self._clock.now()))

    def _handshake(self, peer: _Peer, channel: Channel) -> None:
        try:
            channel.handshake()
        except OSError as error:
            self._abandon(peer, channel, str(error))
        if channel.authenticated:
            peer.handshakes.remove(channel)
            self._disconnect(peer, "reconnected")
            peer.session = Session(channel, self._replicator, self._clock.now())

    def _exchange(self, peer: _Peer, session: Session) -> None:
        try:
            session.exchange(self._clock.now())
        except (OSError, ValueError) as error:
            self._disconnect(peer, str(error))

    def _abandon(self, peer: _Peer, channel: Channel, reason: str) -> None:
        self._status.strange += not peer.dial
        peer.handshakes.remove(channel)
        peer.error = reason
        channel.socket.close()

    def _disconnect(self, peer: _Peer, reason: str) -> None:
        if peer.session is not None:
            self._status.lost += 1
            # A reset, or the kernel would deliver outdated entries once the peer is reachable again.
            peer.session.channel.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            peer.session.channel.socket.close()
        peer.session, peer.error = None, reason
