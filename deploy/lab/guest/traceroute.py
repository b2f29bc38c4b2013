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

MOST_HOPS, ANSWER_S = 12, 1.0
_IP = {
    socket.AF_INET: (socket.IPPROTO_IP, socket.IP_TTL, 11, 10, 14, 28),
    socket.AF_INET6: (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 25, 23, 24, 48),
}
"""Per family: socket level, TTL option, IP(V6)_RECVERR, _MTU_DISCOVER, _MTU, and IP plus UDP header size."""
_DO, _ERROR = 2, struct.Struct("=IBBBBII")
"""IP_PMTUDISC_DO (do not fragment), and struct sock_extended_err, which is followed by the ICMP sender's address."""


def opened(address: str, port: int) -> tuple[socket.socket, tuple[int, ...]]:
    """Open a UDP socket that receives ICMP errors; returns it with its family's socket option numbers."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    level, _, receive_errors, discover, _, _ = numbers = _IP[family]
    one = socket.socket(family, socket.SOCK_DGRAM)
    one.connect((address, port))
    one.setsockopt(level, receive_errors, 1)
    one.setsockopt(level, discover, _DO)
    return one, numbers


def answer(one: socket.socket) -> str:
    """The address of the router or peer that responded to the last packet; empty after ANSWER_S."""
    poll = select.poll()
    poll.register(one, select.POLLIN)
    for _, events in poll.poll(ANSWER_S * 1000):
        if events & select.POLLERR:
            _, ancillary, _, _ = one.recvmsg(512, 512, socket.MSG_ERRQUEUE)
            for _, _, data in ancillary:
                family = int.from_bytes(data[_ERROR.size : _ERROR.size + 2], sys.byteorder)
                if len(data) > _ERROR.size and family in _IP:
                    start, size = (4, 4) if family == socket.AF_INET else (8, 16)
                    sender = data[_ERROR.size + start : _ERROR.size + start + size]
                    return socket.inet_ntop(family, sender)
        if events & select.POLLIN:
            one.recv(65536)
            return str(one.getpeername()[0])
    return ""


def hops(address: str, port: int) -> list[str]:
    """List the hops to an address by increasing the TTL."""
    found: list[str] = []
    for number in range(1, MOST_HOPS + 1):
        one, (level, limit, *_) = opened(address, port)
        with one:
            one.setsockopt(level, limit, number)
            one.send(b"where")
            found.append(answer(one))
        if found[-1] == address:
            break
    return found


def largest(address: str, port: int) -> tuple[int, bool]:
    """Return the path MTU, and whether a packet of that size is echoed."""
    one, (level, _, _, _, mtu, headers) = opened(address, port)
    with one:
        for _ in range(5):
            size = one.getsockopt(level, mtu)
            try:
                one.send(bytes(size - headers))
            except OSError:
                continue  # an ICMP error arrived in the meantime
            if answer(one) == address:
                return size, True
        return one.getsockopt(level, mtu), False


def main(arguments: list[str]) -> int:
    """Print the hops and path MTU of each address."""
    port = int(arguments[0])
    for address in arguments[1:]:
        found: dict[str, Any] = {"address": address, "hops": hops(address, port)}
        found["mtu"], found["echoed"] = largest(address, port)
        print(json.dumps(found), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
