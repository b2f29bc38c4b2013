"""Sends and receives address announcements on a link: gratuitous ARP and unsolicited neighbour advertisements.

Without one, neighbours send to an address's former holder until their cache entry expires. Probes ask who
has an address, and change no cache entry for it. The kernel does not reliably answer for an address that is on
another interface, so this module can do that too.
"""

import socket
import struct
from collections.abc import Callable, Collection, Iterator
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
_ARP_FRAME = struct.Struct("!20xH6s4s6x4s")
"""Operation, sender's MAC, sender's address, target address."""
_ADVERTISEMENT_BODY = struct.Struct("!B3xI16s2x6s")
"""Type, flags, target address, target's MAC."""
_SOLICITATION_BYTES = 24
"""The length of a neighbour solicitation without options. It ends with the target address."""
_READ_LIMIT = 512


def _arp_header(destination: bytes, source: bytes, operation: int) -> bytes:
    return destination + source + struct.pack("!HHHBBH", _ARP, 1, 0x0800, 6, 4, operation)


def arp(mac: bytes, address: IPv4Address) -> bytes:
    """Build the Ethernet frame of a gratuitous ARP reply that maps `address` to `mac`.

    The target hardware address is `mac` too (RFC 2002 section 4.6). Otherwise Linux ignores the reply for a second
    (`locktime`) after each change of its entry.
    """
    return _arp_header(_BROADCAST, mac, _REPLY) + mac + address.packed + mac + address.packed


def _solicited_node_group(address: bytes) -> bytes:
    return _SOLICITED_NODE + address[13:]


def advertisement(mac: bytes, address: IPv6Address) -> bytes:
    """The Ethernet frame of an unsolicited neighbour advertisement with the Override flag (RFC 4861 section 7.2.6)."""
    ends = address.packed + IPv6Address("ff02::1").packed
    body = address.packed + b"\x02\x01" + mac
    message = struct.pack("!BBHI", _ADVERTISEMENT, 0, 0, _OVERRIDE) + body
    summed = checksum(ends + struct.pack("!II", len(message), _ICMPV6) + message)
    message = struct.pack("!BBHI", _ADVERTISEMENT, 0, summed, _OVERRIDE) + body
    header = struct.pack("!IHBB", 6 << 28, len(message), _ICMPV6, 255) + ends
    return _ALL_IPV6_NODES + mac + struct.pack("!H", _IPV6) + header + message


def send_announcement(sock: socket.socket, address: str) -> None:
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
        self._proxied: set[bytes] = set()
        self._groups: set[bytes] = set()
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
                    self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 255)
                    self._icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
                    blocked = [0xFFFFFFFF] * 8
                    for kind in (_SOLICITATION, _ADVERTISEMENT):
                        blocked[kind // 32] ^= 1 << kind % 32
                    self._icmp.setsockopt(_ICMPV6, _ICMP6_FILTER, struct.pack("=8I", *blocked))
                    stack.callback(Readable(self._icmp.fileno(), self._read_ndp).close)
                self.close = stack.pop_all().close
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open an AF_PACKET socket on {interface}") from error

    def is_bound_to(self, interface: str) -> bool:
        """Return whether the ARP socket is bound to `interface`; False if the interface has since been recreated."""
        return bool(self._arp_socket.getsockname()[0] == interface)

    def announce(self, address: str) -> None:
        """Send one gratuitous ARP or unsolicited NA for `address`. Raises KernelRefused."""
        try:
            send_announcement(self._arp_socket, address)
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"announce {address} on {self._interface}") from error

    def answer_for(self, addresses: Collection[str]) -> None:
        """From now on, answer ARP requests and neighbour solicitations for exactly these. Raises KernelRefused."""
        self._proxied = {ip_address(address).packed for address in addresses}
        groups = {_solicited_node_group(address) for address in self._proxied if len(address) > len(_NO_ADDRESS)}
        try:
            for group in (*(self._groups - groups), *(groups - self._groups)):
                option = socket.IPV6_JOIN_GROUP if group in groups else socket.IPV6_LEAVE_GROUP
                index = struct.pack("=I", socket.if_nametoindex(self._interface))
                self._icmp.setsockopt(socket.IPPROTO_IPV6, option, group + index)
                self._groups ^= {group}
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"join a multicast group on {self._interface}") from error

    def probe(self, address: str) -> None:
        """Ask who has `address`, by an ARP probe (RFC 5227) or a neighbour solicitation. A failure is ignored."""
        mac, packed = self._arp_socket.getsockname()[4], ip_address(address).packed
        with suppress(OSError, AttributeError):  # the link is down, or has no IPv6
            if ":" in address:
                solicitation = struct.pack("!B7x", _SOLICITATION) + packed + b"\x01\x01" + mac
                group = str(IPv6Address(_solicited_node_group(packed)))
                self._icmp.sendto(solicitation, socket.MSG_DONTWAIT, (group, 0))
            else:
                header = _arp_header(_BROADCAST, mac, _REQUEST)
                self._arp_socket.send(header + mac + _NO_ADDRESS + bytes(6) + packed)

    def _read_arp(self) -> None:
        for frame, _ in _pending(self._arp_socket, _ARP_FRAME.size):
            operation, mac, sender, target = _ARP_FRAME.unpack_from(frame)
            if sender == target:
                self._report(self._on_announcement, sender, mac)
            elif target == _NO_ADDRESS:
                self._report(self._on_reply, sender, mac)
            elif operation == _REQUEST and target in self._proxied:
                own = self._arp_socket.getsockname()[4]
                with suppress(OSError):  # the neighbour asks again
                    self._arp_socket.send(_arp_header(mac, own, _REPLY) + own + target + mac + sender)

    def _read_ndp(self) -> None:
        for message, source in _pending(self._icmp, _SOLICITATION_BYTES):
            if message[0] == _SOLICITATION:
                self._answer_solicitation(message[8:_SOLICITATION_BYTES], source)
            elif len(message) >= _ADVERTISEMENT_BODY.size:
                kind, flags, target, mac = _ADVERTISEMENT_BODY.unpack_from(message)
                if (kind, flags) == (_ADVERTISEMENT, _OVERRIDE):
                    self._report(self._on_announcement, target, mac)
                elif flags & _SOLICITED:
                    self._report(self._on_reply, target, mac)

    def _answer_solicitation(self, target: bytes, source: str) -> None:
        if target not in self._proxied:
            return
        with suppress(OSError):  # the neighbour asks again
            if source == "::":  # duplicate address detection
                send_announcement(self._arp_socket, str(IPv6Address(target)))
            else:
                head = struct.pack("!B3xI", _ADVERTISEMENT, _SOLICITED | _OVERRIDE)
                option = b"\x02\x01" + self._arp_socket.getsockname()[4]
                self._icmp.sendto(head + target + option, socket.MSG_DONTWAIT, (source, 0))

    def _report(self, callback: Callable[[str, str], None], address: bytes, mac: bytes) -> None:
        if mac != self._arp_socket.getsockname()[4]:
            callback(str(ip_address(address)), mac.hex(":"))


def _pending(source: socket.socket, size: int) -> Iterator[tuple[bytes, str]]:
    """Yield the beginning and the sender of each queued packet that has at least `size` bytes. Never blocks."""
    with suppress(OSError):
        for _ in range(_READ_LIMIT):
            data, sender = source.recvfrom(_ARP_FRAME.size, socket.MSG_DONTWAIT)
            if len(data) >= size:
                yield data, sender[0]
