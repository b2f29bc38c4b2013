"""Reads which ports and source addresses this host uses, reserves ports, and sizes socket buffers."""

import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from fsm.records.forwarding import PortRule

REMOTE = {4: "198.51.100.77", 6: "2001:db8:c11e::77"}
"""Stand-ins for a client in route lookups. Nothing is sent to them."""
_LISTENING = {"tcp": "0A", "udp": "07"}
"""The states in /proc/net of a listening TCP socket and of an unconnected UDP socket."""
_CONNECTED = ("01", "04", "05", "08", "09")
"""ESTABLISHED, and the closing states in which data may still flow."""
_WIDE_RANGE = 100
_UNIX_LISTENING = b"00010000"
_IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC = 72, 2
_SO_RCVBUFFORCE = 33
_EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


class Listener(NamedTuple):
    """A socket that accepts traffic from any peer."""

    protocol: str
    address: str
    port: int


def listeners(protocols: Iterable[str]) -> list[Listener]:
    """Return this network namespace's `tcp` or `udp` listeners, except those on loopback. Blocks briefly."""
    return [listener for protocol in protocols for suffix in ("", "6") for listener in _read(protocol, suffix)]


def _read(protocol: str, suffix: str) -> Iterator[Listener]:
    with suppress(FileNotFoundError), Path(f"/proc/thread-self/net/{protocol}{suffix}").open() as table:
        next(table)
        for line in table:
            _, local, _, state, _ = line.split(maxsplit=4)
            if state == _LISTENING[protocol]:
                words, _, port = local.partition(":")
                packed = b"".join(struct.pack("=I", int(words[at : at + 8], 16)) for at in range(0, len(words), 8))
                address = getattr(ip_address(packed), "ipv4_mapped", None) or ip_address(packed)
                if not (address.is_loopback or address.is_multicast):
                    yield Listener(protocol, str(address), int(port, 16))
            elif protocol == "tcp":
                return  # the kernel lists listeners before connections


def connected_ports() -> set[int]:
    """Return the local ports of this network namespace's open TCP connections. Blocks while it reads them all."""
    ports = set[int]()
    for suffix in ("", "6"):
        with suppress(FileNotFoundError), Path(f"/proc/thread-self/net/tcp{suffix}").open() as table:
            rows = (line.split(maxsplit=4) for line in table)
            ports.update(int(row[1].partition(":")[2], 16) for row in rows if row[3] in _CONNECTED)
    return ports


def unix_listeners() -> list[str]:
    """Return the paths at which this network namespace's listening Unix sockets were bound, in any mount namespace."""
    rows = (line.split(maxsplit=7) for line in Path("/proc/thread-self/net/unix").read_bytes().split(b"\n"))
    return [row[7].decode(errors="replace") for row in rows if len(row) == 8 and row[3] == _UNIX_LISTENING]


def ports_in_use(rule: PortRule, listeners: Iterable[Listener]) -> list[int]:
    """Return the local listening ports whose traffic the DNAT `rule` would divert.

    The rule's address must be empty or belong to this host. A socket on `::` counts for IPv4 too, because /proc does
    not show whether it is IPv6-only.
    """

    def reached(address: str) -> bool:
        if (":" in address) != (rule.version == 6):
            return address == "::"
        return rule.address in ("", address) or ip_address(address).is_unspecified

    candidates = (
        listener for listener in listeners if listener.protocol == rule.protocol and listener.port in rule.ports
    )
    return sorted({listener.port for listener in candidates if reached(listener.address)})


def may_be_clients(rule: PortRule) -> bool:
    """Whether sockets in the rule's ports may be clients, such as a resolver, which look like UDP listeners."""
    return rule.protocol == "udp" and len(rule.ports) >= _WIDE_RANGE


def default_source(version: int, *, stable: bool = False) -> str:
    """Return the source address of the default route, or "" without one. `stable` avoids temporary IPv6 addresses."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as sock:
        if stable and version == 6:
            sock.setsockopt(socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _PREFER_SRC_PUBLIC)
        sock.connect((REMOTE[version], 9))
        if not ip_address(source := str(sock.getsockname()[0])).is_link_local:
            return source
    return ""


def set_receive_buffer(sock: socket.socket, size: int) -> None:
    """Ask for a receive buffer of `size` bytes. In an unprivileged container, `net.core.rmem_max` limits it."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, size)
    except PermissionError:  # it needs CAP_NET_ADMIN in the initial user namespace
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)


def ephemeral_ports() -> range:
    """Return the source ports from which the kernel chooses, for IPv4 and IPv6."""
    first, last = map(int, _EPHEMERAL_PORTS.read_text().split())
    return range(first, last + 1)


class PortReservations:
    """Keeps the kernel from giving certain TCP ports to outgoing connections, by binding them without listening.

    A server that sets SO_REUSEADDR, as nearly all do, can still listen on them.
    """

    def __init__(self) -> None:
        self._bound: dict[int, socket.socket] = {}

    def hold(self, ports: Collection[int]) -> set[int]:
        """Reserve `ports` and no others. Returns those that are reserved; a port in use is not."""
        for port in self._bound.keys() - set(ports):
            self._bound.pop(port).close()
        for port in set(ports) - self._bound.keys():
            with suppress(OSError), ExitStack() as on_error:
                sock = on_error.enter_context(socket.socket())
                sock.bind(("0.0.0.0", port))
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # only now: it would hide a conflict
                self._bound[port] = sock
                on_error.pop_all()
        return set(self._bound)
