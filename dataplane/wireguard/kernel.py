"""The kernel WireGuard backend, over generic netlink.

All updates of one call are sent in one message, so the kernel applies them under one lock, as wireguard-go does. Only
a list of prefixes that exceeds a netlink attribute continues in further messages.

The messages (linux/wireguard.h) are encoded here, because a failover moves thousands of prefixes, and a general netlink
library needs tens of microseconds for each.
"""

import asyncio
import errno
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from functools import lru_cache
from ipaddress import ip_address
from pathlib import Path

from dataplane.diff import SetLink
from dataplane.errors import Conflict, FeatureMissing, KernelRefused, KernelTimeout
from dataplane.model import Link, canonical
from dataplane.netlink.netlink import Netlink
from dataplane.netlink.transport import NETLINK_GENERIC, NetlinkSocket
from dataplane.netlink.wire import ACK, DUMP, attribute, attributes
from dataplane.wireguard.keys import public_key_bytes, public_key_text, read_private_key
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate, port_taken, refuse_foreign
from dataplane.wireguard.resolver import resolved

_DEADLINE_S = 2.0


async def kernel_has_wireguard(netlink: Netlink, probe_name: str) -> bool:
    """Test for kernel WireGuard support by creating and deleting the interface `probe_name`."""
    try:
        await _create(netlink, probe_name)
    except FeatureMissing:
        return False
    await netlink.delete_link(probe_name)
    return True


async def has_userspace_tunnels(netlink: Netlink, wireguard: KernelWireGuard, prefix: str) -> bool:
    """Whether any existing bgplb tunnel with this name prefix is run by wireguard-go rather than the kernel."""
    for link in (await netlink.read(())).links:
        if link.ours and link.kind == "wireguard" and link.name.startswith(prefix):
            try:
                await wireguard.read(link.name)
            except KernelRefused as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise
                return True
    return False


class KernelWireGuard:
    """Implements :class:`~dataplane.wireguard.port.WireGuard` with the kernel module."""

    def __init__(self, netlink: Netlink, namespace: str | None, deadline_s: float = _DEADLINE_S) -> None:
        """Set up the kernel WireGuard backend for `namespace`, which `netlink` must use too."""
        self._netlink = netlink
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._socket = NetlinkSocket(NETLINK_GENERIC, namespace)

    async def ensure_device(
        self, name: str, private_key_file: Path, listen_port: int | None, mtu: int, alias: str
    ) -> None:
        """Create or update a kernel WireGuard interface so that it is up with this key, port, MTU and alias.

        Raises as `WireGuard.ensure_device` does, and FeatureMissing if the kernel has no WireGuard.
        """
        key = read_private_key(private_key_file)
        link = await self._netlink.link(name)
        if link is None:
            await _create(self._netlink, name)
            link = Link(name, "wireguard", 0, "", up=False)
        else:
            await refuse_foreign(self, link)
        desired = Link(name, "wireguard", mtu, alias, up=True)
        if replace(link, kind=desired.kind) != desired:
            await self._netlink.apply([SetLink(desired)])
        device = await self._read_kernel_device(name)
        fields: dict[int, bytes] = {}
        if device.public_key != key.public:
            fields[PRIVATE_KEY] = bytes.fromhex(key.secret_hex())
        if listen_port is not None and device.listen_port != listen_port:
            fields[LISTEN_PORT] = struct.pack("=H", listen_port)
        if not fields:
            return
        try:
            await self._set_in_thread(name, fields, "set key and port")
        except KernelRefused as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise port_taken(name, listen_port) from error

    async def read(self, name: str) -> DeviceState:
        return parse_device(_request(self._socket, name, {}, "get"))

    async def update(self, name: str, peers: Sequence[PeerUpdate]) -> None:
        for encoded in peer_lists([await resolved(update, self._deadline_s) for update in peers]):
            fields = {NESTED | PEERS: encoded}
            if any(update.remove for update in peers):
                await self._set_in_thread(name, fields, "set peers")
            else:
                _request(self._socket, name, fields, "set peers")

    async def close(self) -> None:
        self._socket.close()

    async def _set_in_thread(self, name: str, fields: Mapping[int, bytes], what: str) -> None:
        """Make a change for which the kernel waits for an RCU grace period, without blocking the event loop."""

        def request() -> None:
            with closing(NetlinkSocket(NETLINK_GENERIC, self._namespace)) as sock:
                _request(sock, name, fields, what)

        try:
            await asyncio.wait_for(asyncio.to_thread(request), self._deadline_s)
        except TimeoutError as error:
            raise KernelTimeout(f"{what} on {name}", self._deadline_s) from error

    async def _read_kernel_device(self, name: str) -> DeviceState:
        """Return a kernel WireGuard device's port, public key and peers. Raises Conflict if wireguard-go created it."""
        try:
            return await self.read(name)
        except KernelRefused as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            problem = f"interface {name} was made by wireguard-go: remove it (the agent's cleanup does), or set "
            raise Conflict((problem + "wireguard.backend to auto or userspace",)) from error


def _request(sock: NetlinkSocket, name: str, fields: Mapping[int, bytes], what: str) -> list[bytes]:
    """Set `fields` on the device `name`, or dump it if there are none. Raises KernelRefused."""
    header, flags = (SET_DEVICE, ACK) if fields else (GET_DEVICE, DUMP)
    try:
        return sock.ask(family_id(sock), header, {IFNAME: name.encode() + b"\0", **fields}, flags)
    except KernelRefused as error:
        raise KernelRefused(error.errno, f"{what} on {name}") from error


async def _create(netlink: Netlink, name: str) -> None:
    try:
        await netlink.create_link(name, "wireguard")
    except KernelRefused as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.ENODEV):
            raise
        fix = "load the module, or set backend: userspace"
        raise FeatureMissing(f"this kernel has no WireGuard (CONFIG_WIREGUARD): {fix}") from error


_GENL_ID_CTRL = 16
_GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = b"\3\1\0\0", 1, 2


def family_id(sock: NetlinkSocket) -> int:
    """Return the id of WireGuard's generic netlink family, which changes when the module is reloaded."""
    (family,) = sock.ask(_GENL_ID_CTRL, _GET_FAMILY, {_FAMILY_NAME: b"wireguard\0"})
    return int(struct.unpack("=H", dict(attributes(family, len(_GET_FAMILY)))[_FAMILY_ID])[0])


GET_DEVICE, SET_DEVICE = b"\0\1\0\0", b"\1\1\0\0"
"""Generic netlink headers: command and version."""
NESTED = 0x8000
IFNAME, PRIVATE_KEY, _PUBLIC_KEY, LISTEN_PORT, PEERS = 2, 3, 4, 6, 8
_PEER_KEY, _FLAGS, _ENDPOINT, _KEEPALIVE, _HANDSHAKE, _RX_BYTES, _TX_BYTES, _ALLOWED_IPS = 1, 3, 4, 5, 6, 7, 8, 9
_REMOVE, _REPLACE_ALLOWED_IPS = 1, 2
_FAMILY, _ADDRESS, _LENGTH = 1, 2, 3
_PREFIXES_PER_MESSAGE = 1000
_MESSAGE_BYTES = 48_000
"""An attribute holds 64 KiB, and an IPv6 prefix takes 40 bytes."""


def peer_lists(updates: Sequence[PeerUpdate]) -> list[bytes]:
    """Encode `updates`, in order, as the PEERS attributes of as few messages as possible.

    Endpoints must be numeric. Raises ValueError for an invalid public key or prefix.
    """
    messages: list[bytes] = []
    for peer in (peer for update in updates for peer in _peers(update)):
        if messages and len(messages[-1]) + len(peer) <= _MESSAGE_BYTES:
            messages[-1] += peer
        else:
            messages.append(peer)
    return messages


def _peers(update: PeerUpdate) -> Iterator[bytes]:
    """Encode one update. A long list of prefixes continues as additions to the same peer."""
    key = attribute(_PEER_KEY, public_key_bytes(update.public_key))
    if update.remove:
        yield attribute(NESTED, key + attribute(_FLAGS, struct.pack("=I", _REMOVE)))
        return
    settings = b""
    if update.replace_allowed_ips is not None:
        settings += attribute(_FLAGS, struct.pack("=I", _REPLACE_ALLOWED_IPS))
    if update.endpoint is not None:
        settings += attribute(_ENDPOINT, _sockaddr(update.endpoint))
    if update.keepalive_s is not None:
        settings += attribute(_KEEPALIVE, struct.pack("=H", update.keepalive_s))
    allowed = [*map(_allowed_ip, update.add_allowed_ips), *map(_allowed_ip, update.replace_allowed_ips or ())]
    for start in range(0, len(allowed) or 1, _PREFIXES_PER_MESSAGE):
        chunk = b"".join(allowed[start : start + _PREFIXES_PER_MESSAGE])
        yield attribute(NESTED, key + settings + attribute(NESTED | _ALLOWED_IPS, chunk))
        settings = b""


@lru_cache(maxsize=65536)
def _allowed_ip(prefix: str) -> bytes:
    text, version = canonical(prefix)
    address, _, length = text.partition("/")
    family = socket.AF_INET if version == "ipv4" else socket.AF_INET6
    fields = attribute(_FAMILY, struct.pack("=H", family)) + attribute(_ADDRESS, socket.inet_pton(family, address))
    return attribute(NESTED, fields + attribute(_LENGTH, bytes((int(length),))))


def _sockaddr(endpoint: str) -> bytes:
    host, _, port = endpoint.rpartition(":")
    address = ip_address(host.strip("[]"))
    if address.version == 4:
        return struct.pack("=H", socket.AF_INET) + struct.pack("!H4s8x", int(port), address.packed)
    return struct.pack("=H", socket.AF_INET6) + struct.pack("!H4x16s4x", int(port), address.packed)


def parse_device(messages: Iterable[bytes]) -> DeviceState:
    """Decode the replies to GET_DEVICE."""
    peers: dict[str, PeerState] = {}
    allowed: dict[str, list[str]] = {}
    public_key, listen_port = None, 0
    for message in messages:
        attrs = dict(attributes(message, len(GET_DEVICE)))
        if _PUBLIC_KEY in attrs:
            public_key = public_key_text(attrs[_PUBLIC_KEY])
        if LISTEN_PORT in attrs:
            listen_port = struct.unpack("=H", attrs[LISTEN_PORT])[0]
        for _, peer in attributes(attrs.get(PEERS, b""), 0):
            fields = dict(attributes(peer, 0))
            key = public_key_text(fields[_PEER_KEY])
            if key not in peers:  # a long list of prefixes continues in the next message, with the key alone
                peers[key], allowed[key] = _peer_state(fields), []
            allowed[key] += [_prefix(entry) for _, entry in attributes(fields.get(_ALLOWED_IPS, b""), 0)]
    complete = {key: replace(peer, allowed_ips=frozenset(allowed[key])) for key, peer in peers.items()}
    return DeviceState(listen_port, complete, public_key)


def _peer_state(fields: dict[int, bytes]) -> PeerState:
    seconds, nanoseconds = struct.unpack("=qq", fields[_HANDSHAKE])
    return PeerState(
        allowed_ips=frozenset(),
        endpoint=_endpoint(fields[_ENDPOINT]) if _ENDPOINT in fields else None,
        last_handshake_s=seconds + nanoseconds / 1e9 or None,
        rx_bytes=struct.unpack("=Q", fields[_RX_BYTES])[0],
        tx_bytes=struct.unpack("=Q", fields[_TX_BYTES])[0],
        keepalive_s=struct.unpack("=H", fields[_KEEPALIVE])[0] or None,
    )


def _endpoint(sockaddr: bytes) -> str:
    port = struct.unpack_from("!H", sockaddr, 2)[0]
    if struct.unpack_from("=H", sockaddr)[0] == socket.AF_INET:
        return f"{ip_address(sockaddr[4:8])}:{port}"
    return f"[{ip_address(sockaddr[8:24])}]:{port}"


@lru_cache(maxsize=65536)
def _prefix(entry: bytes) -> str:
    fields = dict(attributes(entry, 0))
    prefix = f"{ip_address(fields[_ADDRESS])}/{fields[_LENGTH][0]}"
    _allowed_ip(prefix)  # so that the first failover after a restart finds it encoded
    return prefix
