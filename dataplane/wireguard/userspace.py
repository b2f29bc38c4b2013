"""The wireguard-go backend, configured through its control socket.

The agent starts wireguard-go as a daemon that outlives it, so an agent restart loses no packet. The interface exists
for as long as that process runs, or until one in another container has taken its place.

The socket's text protocol is that of https://www.wireguard.com/xplatform/: "set=1" and "get=1", keys in hexadecimal,
and "errno=0" ends an answer.
"""

import asyncio
import errno
import fcntl
import os
import re
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path

from dataplane.diff import SetLink
from dataplane.errors import KernelError, KernelRefused, KernelTimeout
from dataplane.host.namespace import in_namespace
from dataplane.host.programs import start_detached
from dataplane.model import Link, canonical
from dataplane.netlink.netlink import Netlink
from dataplane.wireguard.keys import PrivateKey, public_key_bytes, public_key_text, read_private_key
from dataplane.wireguard.port import DeviceState, PeerState, PeerUpdate, port_taken, refuse_foreign
from dataplane.wireguard.resolver import resolved

SOCKET_DIR = Path("/var/run/wireguard")
"""Shared by all network namespaces in a mount namespace, so interface names must be unique across them."""

_DEADLINE_S = 2.0
_SILENT_DEADLINE_S = 0.25
"""The shorter timeout used after a timeout, so that a hung process does not keep delaying the other tunnels."""
_START_DEADLINE_S = 5.0
_LIMIT_BYTES = 1 << 24


class _Control:
    """A persistent connection to one wireguard-go device's control socket, which carries one request at a time."""

    def __init__(self, name: str, deadline_s: float) -> None:
        self._name = name
        self._deadline_s = self._timeout_s = deadline_s
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()

    async def exchange(self, request: str, what: str) -> str:
        """Send a request and return the reply. Raises KernelRefused for an errno, KernelTimeout without a reply."""
        op = f"{what} on {self._name}"
        try:
            async with asyncio.timeout(self._timeout_s), self._lock:
                try:
                    reply = await self._once(request)
                except EOFError, ConnectionError:
                    # wireguard-go restarted since the last call. The old connection applied nothing, so retry.
                    self.close()
                    reply = await self._once(request)
        except TimeoutError as error:
            self.close()
            waited_s, self._timeout_s = self._timeout_s, min(self._deadline_s, _SILENT_DEADLINE_S)
            raise KernelTimeout(op, waited_s) from error
        except (OSError, EOFError) as error:
            self.close()
            detail = f"no wireguard-go answers at {SOCKET_DIR / (self._name + '.sock')}"
            raise KernelRefused(errno.ENODEV, op, detail) from error
        self._timeout_s = self._deadline_s
        try:
            code = reply_errno(reply)
        except ValueError as error:
            raise KernelError(f"{op}: {error}") from error
        if code:
            raise KernelRefused(code, op)
        return reply

    async def _once(self, request: str) -> str:
        if self._streams is None:
            path = SOCKET_DIR / f"{self._name}.sock"
            self._streams = await asyncio.open_unix_connection(path, limit=_LIMIT_BYTES)
        reader, writer = self._streams
        try:
            if writer.is_closing():
                raise ConnectionResetError  # uvloop would raise RuntimeError on the write
            writer.write(request.encode())
            await writer.drain()
            return (await reader.readuntil(b"\n\n")).decode()
        except BaseException:
            self.close()  # also on cancellation: a late reply must not be matched to the next request
            raise

    def is_in_other_container(self) -> bool:
        """Return whether the process that answered the last request is outside this PID namespace."""
        if self._streams is None:
            return False
        credentials = self._streams[1].get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        return not struct.unpack("=iII", credentials)[0]

    async def end_process(self) -> None:
        """Have the process that answered the last request exit, as it does when its socket is removed."""
        async with self._lock:
            (SOCKET_DIR / f"{self._name}.sock").unlink(missing_ok=True)
            # It removes that path again as it exits, so a successor must not listen there before.
            with suppress(OSError, TimeoutError):
                if self._streams is not None:
                    await asyncio.wait_for(self._streams[0].read(), self._deadline_s)
            self.close()

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


class UserspaceWireGuard:
    """Implements :class:`~dataplane.wireguard.port.WireGuard` with wireguard-go."""

    def __init__(
        self, netlink: Netlink, namespace: str | None, deadline_s: float = _DEADLINE_S, *, in_pod: bool = False
    ) -> None:
        """Set up the wireguard-go backend for `namespace`, which `netlink` must use too.

        With `in_pod`, it replaces the processes of the previous pod, which will end with that.
        """
        self._in_pod = in_pod
        self._netlink = netlink
        self._namespace = namespace
        self._deadline_s = deadline_s
        self._controls: dict[str, _Control] = {}

    async def ensure_device(
        self, name: str, private_key_file: Path, listen_port: int | None, mtu: int, alias: str
    ) -> None:
        """Start wireguard-go if needed, and bring its interface up with this key, port, MTU and alias.

        The private key is read on each call and not retained. Raises as `WireGuard.ensure_device` does.
        """
        key = read_private_key(private_key_file)
        link = await self._netlink.link(name)
        if link is None:
            self._forget(name)
            with tun_queue(name, self._namespace) if self._in_pod else nullcontext() as queue:
                await self._start(name, queue)
            link = await self._netlink.link(name)
            if link is None:
                raise KernelError(f"wireguard-go started but there is no interface {name}: see its log")
        else:
            await refuse_foreign(self, link)
            if self._in_pod and await self._take_over(name, key):
                link = await self._netlink.link(name) or link
        desired = Link(name, link.kind, mtu, alias, up=True)
        if link != desired:
            await self._netlink.apply([SetLink(desired)])
        await self._set_key_and_port(name, key, listen_port)

    async def _start(self, name: str, queue: int | None) -> None:
        descriptors = {} if queue is None else {"WG_TUN_FD": queue}
        await start_detached(
            "wireguard-go", name, namespace=self._namespace, deadline_s=_START_DEADLINE_S, descriptors=descriptors
        )
        await self.read(name)  # it serves its socket only after it has set its own MTU

    async def _take_over(self, name: str, key: PrivateKey) -> bool:
        """Replace a process of another container, and return whether there was one.

        The interface, the port and the peers stay. The sessions cannot, so packets are lost until a new handshake.
        """
        before = await self.read(name)
        if not self._control(name).is_in_other_container():
            return False
        with tun_queue(name, self._namespace) as queue:
            await self._control(name).end_process()
            await self._start(name, queue)
        await self._set_key_and_port(name, key, before.listen_port)
        peers = [
            PeerUpdate(public_key, peer.allowed_ips, endpoint=peer.endpoint, keepalive_s=peer.keepalive_s)
            for public_key, peer in before.peers.items()
        ]
        await self.update(name, peers)
        return True

    async def read(self, name: str) -> DeviceState:
        reply = await self._control(name).exchange(GET_TEXT, "get")
        try:
            return parse_device(reply)
        except ValueError as error:
            raise KernelError(f"{name}: invalid reply from wireguard-go: {error}") from error

    async def update(self, name: str, peers: Sequence[PeerUpdate]) -> None:
        if not peers:
            return
        numeric = [await resolved(update, self._deadline_s) for update in peers]
        await self._control(name).exchange(set_peers_text(numeric), "set peers")

    async def close(self) -> None:
        for name in list(self._controls):
            self._forget(name)

    async def _set_key_and_port(self, name: str, key: PrivateKey, listen_port: int | None) -> None:
        # The link must be up first: only then is the port bound and a conflict detected.
        device = await self.read(name)
        if device.public_key != key.public:
            await self._control(name).exchange(set_device_text(private_key=key), "set private key")
        if listen_port is None or device.listen_port == listen_port:
            return
        try:
            await self._control(name).exchange(set_device_text(listen_port=listen_port), "set listen port")
        except KernelRefused as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise port_taken(name, listen_port) from error

    def _control(self, name: str) -> _Control:
        if name not in self._controls:
            self._controls[name] = _Control(name, self._deadline_s)
        return self._controls[name]

    def _forget(self, name: str) -> None:
        if (control := self._controls.pop(name, None)) is not None:
            control.close()


_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_MULTI_QUEUE, _IFF_NO_PI, _IFF_VNET_HDR = 0x1, 0x100, 0x1000, 0x4000


@contextmanager
def tun_queue(name: str, namespace: str | None) -> Iterator[int]:
    """Yield a descriptor of a new queue of the interface, which is created if necessary. Raises KernelRefused.

    The interface, with its addresses and routes, lasts as long as any queue. Its packets have the framing of the
    wireguard-go that bgplb ships.

    It is opened in a way that lets another wireguard-go take it over.
    """
    flags = _IFF_TUN | _IFF_MULTI_QUEUE | _IFF_NO_PI | _IFF_VNET_HDR
    with ExitStack() as stack:
        try:
            with in_namespace(namespace):
                descriptor = os.open("/dev/net/tun", os.O_RDWR)
            stack.callback(os.close, descriptor)
            fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open the tun interface {name}") from error
        yield descriptor


GET_TEXT = "get=1\n\n"
_LINES = re.compile(r"allowed_ip=.*(?:\nallowed_ip=.*)*+|.+")
"""Matches a line, or a whole run of the thousands of `allowed_ip` lines."""
_MAX_SORTED = 100
"""The order of prefixes does not matter to WireGuard, and sorting thousands would delay a failover."""


def set_device_text(private_key: PrivateKey | None = None, listen_port: int | None = None) -> str:
    """Build a wireguard-go request that sets the private key and listen port, omitting either if it is None."""
    lines = ["set=1"]
    if private_key is not None:
        lines.append(f"private_key={private_key.secret_hex()}")
    if listen_port is not None:
        lines.append(f"listen_port={listen_port}")
    return "\n".join(lines) + "\n\n"


def set_peers_text(updates: Sequence[PeerUpdate]) -> str:
    """Build one wireguard-go `set` request that applies these peer updates in order.

    Endpoints must be numeric. Raises ValueError for an invalid public key.
    """
    return "\n".join(["set=1", *(line for update in updates for line in _peer_lines(update))]) + "\n\n"


def _peer_lines(update: PeerUpdate) -> Iterator[str]:
    yield f"public_key={public_key_bytes(update.public_key).hex()}"
    if update.remove:
        if update != PeerUpdate(update.public_key, remove=True):
            raise ValueError(f"peer {update.public_key}: removed and changed in one update")
        yield "remove=true"
        return
    if update.endpoint is not None:
        yield f"endpoint={update.endpoint}"
    if update.keepalive_s is not None:
        yield f"persistent_keepalive_interval={update.keepalive_s}"
    if update.replace_allowed_ips is not None:
        yield "replace_allowed_ips=true"
    prefixes = [*update.add_allowed_ips, *(update.replace_allowed_ips or ())]
    if len(prefixes) <= _MAX_SORTED:
        prefixes.sort()
    if prefixes:
        yield "allowed_ip=" + "\nallowed_ip=".join(map(itemgetter(0), map(canonical, prefixes)))


def reply_errno(reply: str) -> int:
    """Return the positive errno in a wireguard-go reply, or 0 for success. Raises ValueError if it has none."""
    for line in reversed(reply[reply.rfind("\nerrno=") + 1 :].splitlines()):
        name, _, value = line.partition("=")
        if name == "errno":
            return abs(int(value))
    raise ValueError("a reply from the WireGuard socket has no errno line")


@dataclass
class _PeerDraft:
    allowed_ips: set[str] = field(default_factory=set)
    numbers: dict[str, int] = field(default_factory=dict)
    endpoint: str | None = None

    def state(self) -> PeerState:
        seconds = self.numbers.get("last_handshake_time_sec", 0)
        nanoseconds = self.numbers.get("last_handshake_time_nsec", 0)
        return PeerState(
            allowed_ips=frozenset(self.allowed_ips),
            endpoint=self.endpoint,
            last_handshake_s=seconds + nanoseconds / 1e9 if seconds or nanoseconds else None,
            rx_bytes=self.numbers.get("rx_bytes", 0),
            tx_bytes=self.numbers.get("tx_bytes", 0),
            keepalive_s=self.numbers.get("persistent_keepalive_interval") or None,
        )


def parse_device(answer: str) -> DeviceState:
    """Parse wireguard-go's reply to a `get` request into the device's state, ignoring unknown lines."""
    peers: dict[str, _PeerDraft] = {}
    current: _PeerDraft | None = None
    public_key: str | None = None
    listen_port = 0
    for line in _LINES.findall(answer):
        name, _, value = line.partition("=")
        if name == "private_key":
            raw = bytes.fromhex(value)
            public_key = PrivateKey(raw).public if any(raw) else None
        elif name == "listen_port":
            listen_port = int(value)
        elif name == "public_key":
            current = peers.setdefault(public_key_text(bytes.fromhex(value)), _PeerDraft())
        elif current is None:
            continue
        elif name == "allowed_ip":
            current.allowed_ips.update(map(itemgetter(0), map(canonical, value.split("\nallowed_ip="))))
        elif name == "endpoint":
            current.endpoint = value
        elif name.startswith(("last_handshake", "rx_", "tx_", "persistent_")):
            current.numbers[name] = int(value)
    return DeviceState(listen_port, {key: draft.state() for key, draft in peers.items()}, public_key)
