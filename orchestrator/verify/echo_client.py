"""Client for an echo service (RFC 862). A standalone script that uses only the standard library.

Usage: `python -I -S echo_client.py tcp|udp|df ADDRESS PORT COUNT BYTES`. Each request has a new port, and starts when
the last has ended or after STAGGER_S. They stop after MAX_CONSECUTIVE_FAILURES consecutive failures. Prints one line of
JSON with `count` and `answered`.

`df` first discovers the path MTU by sending datagrams of BYTES with Don't Fragment set. It reports that as `mtu`, and
then sends the largest datagrams that fit.
"""

import json
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

REPLY_TIMEOUT_S = 1.0
MAX_CONSECUTIVE_FAILURES = 3
STAGGER_S, MAX_IN_FLIGHT = 0.02, 10
"""Requests overlap on a long path, where 150 connections in turn would take over a minute."""
IP_MTU_DISCOVER, IPV6_MTU_DISCOVER, PMTUDISC_DO = 10, 23, 2  # ip(7), ipv6(7): IP_PMTUDISC_DO
IP_MTU, IPV6_MTU = 14, 24
UDP_HEADER, IPV4_HEADER, IPV6_HEADER = 8, 20, 40
PMTU_WAIT_S = 0.2
"""Time to wait for an ICMP Packet Too Big."""


def is_echoed(address: str, port: int, kind: socket.SocketKind, data: bytes) -> bool:
    """Return True if `data` is echoed in full. The socket is connected, so a reply from another address is ignored."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family, kind) as client:
        client.settimeout(REPLY_TIMEOUT_S)
        try:
            client.connect((address, port))
            client.sendall(data)
            received = client.recv(65536)
            while kind is socket.SOCK_STREAM and 0 < len(received) < len(data):
                chunk = client.recv(65536)
                if not chunk:
                    return False
                received += chunk
        except OSError:
            return False
    return received == data


def path_mtu(address: str, port: int, size: int) -> int | None:
    """Discover the path MTU with unfragmentable datagrams of `size` bytes. Returns None if no router reports one."""
    ipv6 = ":" in address
    level, discover, mtu_option = (41, IPV6_MTU_DISCOVER, IPV6_MTU) if ipv6 else (0, IP_MTU_DISCOVER, IP_MTU)
    with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setsockopt(level, discover, PMTUDISC_DO)
        if client.connect_ex((address, port)):  # no route
            return None
        for _ in range(MAX_CONSECUTIVE_FAILURES):
            try:
                client.send(b"d" * size)
            except OSError:
                return int(client.getsockopt(level, mtu_option))
            time.sleep(PMTU_WAIT_S)
    return None


def count_replies(request: Callable[[int], bool], count: int) -> int:
    """Run the requests numbered 0 to `count` - 1, and return how many succeeded."""
    started: list[Future[bool]] = []
    with ThreadPoolExecutor(MAX_IN_FLIGHT) as pool:
        for number in range(count):
            if number >= MAX_IN_FLIGHT:
                started[-MAX_IN_FLIGHT].result()
            ended = [each.result() for each in started if each.done()]
            if ended[-MAX_CONSECUTIVE_FAILURES:] == [False] * MAX_CONSECUTIVE_FAILURES:
                break
            started.append(pool.submit(request, number))
            wait(started[-1:], STAGGER_S)
    return sum(each.result() for each in started)


def main() -> int:
    mode, address = sys.argv[1:3]
    port, count, size = map(int, sys.argv[3:])
    result: dict[str, int | None] = {"count": count}
    if mode == "df":
        result["mtu"] = path_mtu(address, port, size)
        if result["mtu"] is not None:
            size = result["mtu"] - UDP_HEADER - (IPV6_HEADER if ":" in address else IPV4_HEADER)
    kind = socket.SOCK_STREAM if mode == "tcp" else socket.SOCK_DGRAM
    answered = count_replies(lambda n: is_echoed(address, port, kind, (b"%08d" % n * (size // 8 + 1))[:size]), count)
    print(json.dumps({**result, "answered": answered}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
