"""Sends and receives address announcements on a link: gratuitous ARP and unsolicited neighbour advertisements.

Without one, neighbours send to an address's former holder until their cache entry expires. Probes ask who
has an address, and change no cache entry for it.
"""

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from dataplane.errors import KernelRefused
from dataplane.host.readable import Readable
from dataplane.probe.icmp import checksum

_BROADCAST, _ALL_IPV6_NODES = b"\xff" * 6, b"\x33\x33\x00\x00\x00\x01"
_ARP, _IPV6 = 0x0806, 0x86DD
_REPLY, _ADVERTISEMENT, _OVERRIDE, _ICMPV6 = 2, 136, 0x2000_0000, 58
_REQUEST, _SOLICITATION, _SOLICITED = 1, 135, 0x4000_0000
_NO_ADDRESS, _SOLICITED_NODE = bytes(4), IPv6Address("ff02::1:ff00:0").packed[:13]
_ICMP6_FILTER = 1
_ARP_FRAME = struct.Struct("!22x6s4s6x4s")
"""Sender's MAC, sender's address, target address."""
_ADVERTISEMENT_BODY = struct.Struct("!B3xI16s2x6s")
"""Type, flags, target address, target's MAC."""
_READ_LIMIT = 512


def arp(mac: bytes, address: IPv4Address) -> bytes:
    """Build the Ethernet frame of a gratuitous ARP reply that maps `address` to `mac`.

    The target hardware address is `mac` too (RFC 2002 section 4.6). Otherwise Linux ignores the reply for a second
    (`locktime`) after each change of its entry.
    """
    header = _BROADCAST + mac + struct.pack("!HHHBBH", _ARP, 1, 0x0800, 6, 4, _REPLY)
    return header + mac + address.packed + mac + address.packed


def advertisement(mac: bytes, address: IPv6Address) -> bytes:
    """The Ethernet frame of an unsolicited neighbour advertisement with the Override flag (RFC 4861 section 7.2.6)."""
    ends = address.packed + IPv6Address("ff02::1").packed
    body = address.packed + b"\x02\x01" + mac
    message = struct.pack("!BBHI", _ADVERTISEMENT, 0, 0, _OVERRIDE) + body
    summed = checksum(ends + struct.pack("!II", len(message), _ICMPV6) + message)
    message = struct.pack("!BBHI", _ADVERTISEMENT, 0, summed, _OVERRIDE) + body
    header = struct.pack("!IHBB", 6 << 28, len(message), _ICMPV6, 255) + ends
    return _ALL_IPV6_NODES + mac + struct.pack("!H", _IPV6) + header + message


def _send(sock: socket.socket, address: str) -> None:
    mac, parsed = sock.getsockname()[4], ip_address(address)
    sock.send(arp(mac, parsed) if isinstance(parsed, IPv4Address) else advertisement(mac, parsed))


class Announcer:
    """Sends gratuitous ARP and unsolicited NA on one interface, and passes received ones to `on_announcement`.

    The callback gets the address and the MAC. Announcements with the interface's own MAC are ignored.
    """

    def __init__(
        self,
        interface: str,
        on_announcement: Callable[[str, str], None],
        on_reply: Callable[[str, str], None] = lambda address, mac: None,
    ) -> None:
        """Open raw ARP and ICMPv6 sockets on `interface` and start listening. Raises KernelRefused.

        `on_reply(address, mac)` is called for each answer to `probe`.
        """
        self._interface, self._on_announcement, self._on_reply = interface, on_announcement, on_reply
        try:
            with ExitStack() as stack:
                self._arp_socket = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
                self._arp_socket.setblocking(False)
                self._arp_socket.bind((interface, _ARP))
                stack.callback(Readable(self._arp_socket.fileno(), self._read_arp).close)
                with suppress(OSError):  # a host without IPv6
                    self._icmp = stack.enter_context(socket.socket(socket.AF_INET6, socket.SOCK_RAW, _ICMPV6))
                    self._icmp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
                    self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
                    blocked = [0xFFFFFFFF] * 8
                    blocked[_ADVERTISEMENT // 32] ^= 1 << _ADVERTISEMENT % 32
                    self._icmp.setsockopt(_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
                    stack.callback(Readable(self._icmp.fileno(), self._read_advertisements).close)
                self.close = stack.pop_all().close
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open an AF_PACKET socket on {interface}") from error

    def is_bound_to(self, interface: str) -> bool:
        """Return whether the ARP socket is bound to `interface`; False if the interface has since been recreated."""
        return bool(self._arp_socket.getsockname()[0] == interface)

    def announce(self, address: str) -> None:
        """Send one gratuitous ARP or unsolicited NA for `address`. Raises KernelRefused."""
        try:
            _send(self._arp_socket, address)
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"announce {address} on {self._interface}") from error

    def probe(self, address: str) -> None:
        """Ask who has `address`, by an ARP probe (RFC 5227) or a neighbour solicitation. A failure is ignored."""
        mac, packed = self._arp_socket.getsockname()[4], ip_address(address).packed
        with suppress(OSError, AttributeError):  # the link is down, or has no IPv6
            if ":" in address:
                solicitation = struct.pack("!B7x", _SOLICITATION) + packed + b"\x01\x01" + mac
                group = str(IPv6Address(_SOLICITED_NODE + packed[13:]))
                self._icmp.sendto(solicitation, socket.MSG_DONTWAIT, (group, 0))
            else:
                header = _BROADCAST + mac + struct.pack("!HHHBBH", _ARP, 1, 0x0800, 6, 4, _REQUEST)
                self._arp_socket.send(header + mac + _NO_ADDRESS + bytes(6) + packed)

    def _read_arp(self) -> None:
        for mac, sender, target in map(_ARP_FRAME.unpack, _pending(self._arp_socket, _ARP_FRAME.size)):
            if sender == target:
                self._report(self._on_announcement, sender, mac)
            elif target == _NO_ADDRESS:
                self._report(self._on_reply, sender, mac)

    def _read_advertisements(self) -> None:
        for kind, flags, target, mac in map(_ADVERTISEMENT_BODY.unpack, _pending(self._icmp, _ADVERTISEMENT_BODY.size)):
            if (kind, flags) == (_ADVERTISEMENT, _OVERRIDE):
                self._report(self._on_announcement, target, mac)
            elif flags & _SOLICITED:
                self._report(self._on_reply, target, mac)

    def _report(self, callback: Callable[[str, str], None], address: bytes, mac: bytes) -> None:
        if mac != self._arp_socket.getsockname()[4]:
            callback(str(ip_address(address)), mac.hex(":"))


def _pending(source: socket.socket, size: int) -> Iterator[bytes]:
    """Yield the first `size` bytes of each packet queued on the socket, skipping shorter packets. Never blocks."""
    with suppress(OSError):
        for _ in range(_READ_LIMIT):
            if len(data := source.recv(size, socket.MSG_DONTWAIT)) == size:
                yield data
