"""The interface shared by the kernel and wireguard-go backends.

Moving a prefix between peers of the *same* device takes one :class:`PeerUpdate` on the receiving peer. Each allowed IP
has one owner, so adding it there atomically removes it from the other peer.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

ANY_PORT = 0
"""As a `listen_port`: move to a free port of the kernel's choice. None keeps the current one."""


@dataclass(frozen=True)
class PeerState:
    """The current state of a WireGuard peer. ``last_handshake_s`` is Unix time, or None before the first handshake."""

    allowed_ips: frozenset[str]
    endpoint: str | None
    last_handshake_s: float | None
    rx_bytes: int
    tx_bytes: int
    keepalive_s: int | None = None


@dataclass(frozen=True)
class DeviceState:
    """The current state of a WireGuard device.

    ``peers`` is keyed by base64 public key. ``public_key`` is None until the device has a private key.
    """

    listen_port: int
    peers: Mapping[str, PeerState]
    public_key: str | None = None


@dataclass(frozen=True)
class PeerUpdate:
    """A change of one peer; the peer is created when it does not exist.

    What is None is left as it is: the endpoint that the kernel learnt from a peer behind a NAT must survive every
    update that does not name one.

    ``add_allowed_ips`` adds (and takes from the other peers of the device); ``replace_allowed_ips`` sets the whole
    list; ``remove`` removes the peer and must stand alone; ``keepalive_s`` 0 turns it off.
    """

    public_key: str
    add_allowed_ips: frozenset[str] = frozenset()
    replace_allowed_ips: frozenset[str] | None = None
    remove: bool = False
    endpoint: str | None = None
    keepalive_s: int | None = None


class WireGuard(Protocol):
    """The interface through which agents configure and read WireGuard devices.

    Every method has a timeout and raises errors from :mod:`dataplane.errors`.
    """

    async def ensure_device(
        self, name: str, private_key_file: Path, listen_port: int | None, mtu: int, alias: str
    ) -> None:
        """Ensure that the interface is up with this key, port, MTU and alias, changing only what differs.

        Raises Conflict if a foreign interface has the name or the UDP port is in use, and KeyFileError for an unusable
        key.
        """
        ...

    async def read(self, name: str) -> DeviceState:
        """Return a WireGuard device's port, public key and peers. Raises KernelRefused(ENODEV) if it does not exist."""
        ...

    async def update(self, name: str, peers: Sequence[PeerUpdate]) -> None:
        """Apply peer updates to device `name` in order, after resolving endpoint host names once."""
        ...

    async def close(self) -> None:
        """Close the backend's control sockets, leaving the WireGuard devices and their peers configured."""
        ...
