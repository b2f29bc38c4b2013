"""Tests tenant isolation by sending UDP to other networks and forged SRv6 packets to segments. Needs root.

python -I -S intruder.py COUNT PORT ADDRESS... segment:ADDRESS...

A segment gets a datagram for the address that all tenants share, encapsulated in IPv6 as a compute node would do it.
Prints the number of packets sent. Standard library only.
"""

import socket
import struct
import sys

VICTIM, VICTIM_IPV6, FORGED = "10.0.0.2", "fd00::2", "192.0.2.66"
"""The addresses that all tenants share, and a spoofed source address."""


def checksum(header: bytes) -> int:
    """The checksum of an IPv4 header (RFC 1071)."""
    total: int = sum(struct.unpack(f"!{len(header) // 2}H", header))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF


def forged(segment: str, port: int) -> bytes:
    """Build an IPv6 packet for `segment` that encapsulates an IPv4 UDP datagram."""
    datagram = struct.pack("!HHHH", port, port, 8, 0)
    addresses = socket.inet_aton(FORGED) + socket.inet_aton(VICTIM)
    header = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(datagram), 1, 0, 64, socket.IPPROTO_UDP, 0) + addresses
    inner = header[:10] + struct.pack("!H", checksum(header)) + header[12:] + datagram
    outer = struct.pack("!IHBB", 6 << 28, len(inner), socket.IPPROTO_IPIP, 64)
    addresses = b"".join(socket.inet_pton(socket.AF_INET6, address) for address in (VICTIM_IPV6, segment))
    return outer + addresses + inner


def main() -> None:
    """Send COUNT packets to each target, ignoring send errors such as a missing route."""
    count, port, sent = int(sys.argv[1]), int(sys.argv[2]), 0
    plain = {
        version: socket.socket(family, socket.SOCK_DGRAM)
        for version, family in ((4, socket.AF_INET), (6, socket.AF_INET6))
    }
    raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW)
    for target in sys.argv[3:]:
        segment = target.removeprefix("segment:")
        packet = forged(segment, port) if segment != target else b""
        for _ in range(count):
            try:
                if packet:
                    raw.sendto(packet, (segment, 0))
                else:
                    plain[6 if ":" in target else 4].sendto(b"intruder", (target, port))
                sent += 1
            except OSError:
                continue
    print(sent)


if __name__ == "__main__":
    main()
