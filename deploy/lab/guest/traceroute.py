"""Traceroute and path MTU discovery against a UDP echo server; standard library only.

python -I -S traceroute.py PORT ADDRESS...

Prints a JSON object per address. `hops`: the routers in order, then the address itself. `mtu`: the path MTU learned
from ICMP. `echoed`: whether a packet of that size came back.
"""

import json
import select
import socket
import struct
import sys
from typing import Any

MAX_HOPS, REPLY_TIMEOUT_S = 12, 1.0
_IP = {
    socket.AF_INET: (socket.IPPROTO_IP, socket.IP_TTL, 11, 10, 14, 28),
    socket.AF_INET6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 25, 23, 24, 48),
}
"""Per family: socket level, TTL option, IP(V6)_RECVERR, _MTU_DISCOVER, _MTU, and IP plus UDP header size."""
_PMTUDISC_DO, _ERROR = 2, struct.Struct("=IBBBBII")
"""IP_PMTUDISC_DO (do not fragment), and struct sock_extended_err, which is followed by the ICMP sender's address."""


def open_socket(address: str, port: int) -> tuple[socket.socket, tuple[int, ...]]:
    """Open a UDP socket that receives ICMP errors; returns it with its family's socket option numbers."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    level, _, receive_errors, discover, _, _ = numbers = _IP[family]
    sock = socket.socket(family, socket.SOCK_DGRAM)
    sock.connect((address, port))
    sock.setsockopt(level, receive_errors, 1)
    sock.setsockopt(level, discover, _PMTUDISC_DO)
    return sock, numbers


def responder(sock: socket.socket) -> str:
    """The address of the router or peer that responded to the last packet; empty after REPLY_TIMEOUT_S."""
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    for _, events in poll.poll(REPLY_TIMEOUT_S * 1000):
        if events & select.POLLERR:
            _, ancillary, _, _ = sock.recvmsg(512, 512, socket.MSG_ERRQUEUE)
            for _, _, data in ancillary:
                family = int.from_bytes(data[_ERROR.size : _ERROR.size + 2], sys.byteorder)
                if len(data) > _ERROR.size and family in _IP:
                    start, size = (4, 4) if family == socket.AF_INET else (8, 16)
                    sender = data[_ERROR.size + start : _ERROR.size + start + size]
                    return socket.inet_ntop(family, sender)
        if events & select.POLLIN:
            sock.recv(65536)
            return str(sock.getpeername()[0])
    return ""


def hops(address: str, port: int) -> list[str]:
    """List the hops to an address by increasing the TTL."""
    result: list[str] = []
    for number in range(1, MAX_HOPS + 1):
        sock, (level, limit, *_) = open_socket(address, port)
        with sock:
            sock.setsockopt(level, limit, number)
            sock.send(b"where")
            result.append(responder(sock))
        if result[-1] == address:
            break
    return result


def path_mtu(address: str, port: int) -> tuple[int, bool]:
    """Return the path MTU, and whether a packet of that size is echoed."""
    sock, (level, _, _, _, mtu, headers) = open_socket(address, port)
    with sock:
        for _ in range(5):
            size = sock.getsockopt(level, mtu)
            try:
                sock.send(bytes(size - headers))
            except OSError:
                continue  # an ICMP error arrived in the meantime
            if responder(sock) == address:
                return size, True
        return sock.getsockopt(level, mtu), False


def main(arguments: list[str]) -> int:
    """Print the hops and path MTU of each address."""
    port = int(arguments[0])
    for address in arguments[1:]:
        result: dict[str, Any] = {"address": address, "hops": hops(address, port)}
        result["mtu"], result["echoed"] = path_mtu(address, port)
        print(json.dumps(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
