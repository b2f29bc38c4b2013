"""Sends port notices to LAN hosts, and carries the owner's verdicts on their routes to the other gateways.

A verdict is an Ethernet broadcast, like the announcement of the session address that it concerns. It therefore reaches
exactly the gateways that could take that address, passes their firewalls, and needs neither etcd nor a leader.
"""

import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from hashlib import sha256

from dataplane.errors import KernelRefused
from dataplane.host.readable import Readable
from fsm.records.return_routes import IP_PROTOCOL, PortNotice

ETHERTYPE = 0x88B5
"""For local experiments (IEEE 802)."""
_BROADCAST = b"\xff" * 6
_HEADER, _MAGIC = struct.Struct("!5sB"), b"bgpV\x01"
"""The magic number with the format's version, and the number of entries."""
_ENTRY = struct.Struct("!8sB")
_MAX_ENTRIES, _READ_LIMIT = 128, 256
_IPV6_TRANSPARENT = 75
_IPV4_OPTIONS = socket.AF_INET, socket.IPPROTO_IP, socket.IP_TRANSPARENT, socket.IP_TTL
_IPV6_OPTIONS = socket.AF_INET6, socket.IPPROTO_IPV6, _IPV6_TRANSPARENT, socket.IPV6_UNICAST_HOPS
_NEIGHBOUR_TTL = 255


def send_notice(notice: PortNotice, *, withdrawn: bool) -> None:
    """Send one notice. This host need not have the next hop. A failure is ignored, since notices are repeated."""
    family, level, any_source, ttl = _IPV6_OPTIONS if ":" in notice.host else _IPV4_OPTIONS
    with suppress(OSError), socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, IP_PROTOCOL) as sender:
        sender.setsockopt(level, any_source, 1)
        sender.setsockopt(level, ttl, _NEIGHBOUR_TTL)
        sender.bind((notice.next_hop, 0))
        sender.sendto(notice.payload(withdrawn=withdrawn), (notice.host, 0))


def route_id(name: str) -> bytes:
    return sha256(name.encode()).digest()[:8]


class VerdictChannel:
    """Sends verdicts on one interface, and passes those of other gateways to `on_verdicts`, by `route_id`."""

    def __init__(self, interface: str, on_verdicts: Callable[[Mapping[bytes, int]], None]) -> None:
        """Needs CAP_NET_RAW; raises KernelRefused."""
        self._interface, self._on_verdicts = interface, on_verdicts
        try:
            with ExitStack() as stack:
                kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
                self._socket = stack.enter_context(socket.socket(socket.AF_PACKET, kind))
                self._socket.bind((interface, ETHERTYPE))
                stack.callback(Readable(self._socket.fileno(), self._read).close)
                self.close = stack.pop_all().close
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open an AF_PACKET socket on {interface}") from error

    def is_bound_to(self, interface: str) -> bool:
        """False if the interface has since been recreated."""
        return bool(self._socket.getsockname()[0] == interface)

    def send(self, verdicts: Mapping[bytes, int]) -> None:
        """A failure is ignored, since verdicts are repeated."""
        entries = [_ENTRY.pack(*each) for each in verdicts.items()]
        for start in range(0, len(entries), _MAX_ENTRIES):
            part = entries[start : start + _MAX_ENTRIES]
            with suppress(OSError):
                frame = _HEADER.pack(_MAGIC, len(part)) + b"".join(part)
                self._socket.sendto(frame, (self._interface, ETHERTYPE, 0, 0, _BROADCAST))

    def _read(self) -> None:
        with suppress(OSError):
            for _ in range(_READ_LIMIT):
                frame = self._socket.recv(_HEADER.size + _MAX_ENTRIES * _ENTRY.size)
                with suppress(struct.error):  # another program's frame
                    magic, count = _HEADER.unpack_from(frame)
                    if magic == _MAGIC:
                        entries = frame[_HEADER.size :][: count * _ENTRY.size]
                        self._on_verdicts(dict(_ENTRY.iter_unpack(entries)))
