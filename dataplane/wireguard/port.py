"""The interface shared by the kernel and wireguard-go backends.

Moving a prefix between peers of the *same* device takes one :class:`PeerUpdate` on the receiving peer. Each allowed IP
has one owner, so adding it there atomically removes it from the other peer.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from dataplane.errors import Conflict, KernelRefused
from dataplane.model import Link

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


async def refuse_foreign(backend: WireGuard, link: Link) -> None:
    """Raise Conflict unless `link` is ours. So is one without a key and peers: we crashed before setting its alias."""
    if link.ours:
        return
    with suppress(KernelRefused):
        device = await backend.read(link.name)
        if device.public_key is None and not device.peers:
            return
    problem = f"interface {link.name} exists but is not managed by bgplb (alias {link.alias!r}): remove or rename it"
    raise Conflict((problem + ", or change interface_prefix",))


def port_taken(name: str, port: int | None) -> Conflict:
    """Return the error for a listen port that another socket has bound."""
    return Conflict((f"UDP port {port} for {name} is taken: stop its process (ss -lunp), or change portBase",))
