"""TCP traffic through the pool; standard library only. Run as `python -I -S tcp_traffic.py MODE PORT ADDRESS...`.

`serve`: the server of bulk transfers. `up`, `down`: two transfers that fill that direction of the gateway's uplink.
`connect`: a new connection to each echo address twice a second. Clients print JSON lines, stamped with CLOCK_MONOTONIC,
and end after an hour at the latest.
"""

import json
import os
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Thread

BLOCK = bytes(65536)
TRANSFERS = 2
STALL_TIMEOUT_S = 10.0
"""A transfer without progress for this long is broken."""
CONNECT_INTERVAL_S, CONNECT_TIMEOUT_S = 0.5, 3.0
LIFETIME_S = 3600
TCP_NOTSENT_LOWAT = 25
"""Not every build of Python has this name."""


def log(**fields: object) -> None:
    """Print `fields` as a timestamped JSON line, in a single write because threads share stdout."""
    os.write(1, json.dumps({"t_ns": time.monotonic_ns(), **fields}).encode() + b"\n")


def spawn(job: Callable[..., None], *arguments: object) -> None:
    """Run a function in a thread that ends with the process."""
    Thread(target=job, args=arguments, daemon=True).start()


def cubic_socket() -> socket.socket:
    """Return a TCP socket that uses CUBIC, which fills queues. The host's default may be BBR, which does not."""
    sock = socket.socket()
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
    sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, len(BLOCK))
    return sock


def transfer_block(connection: socket.socket, sending: bool) -> int:
    """Send or receive some bytes and return their number; raises OSError when the connection has ended."""
    size = connection.send(BLOCK) if sending else len(connection.recv(len(BLOCK)))
    if not size:
        raise ConnectionError("closed by the peer")
    return size


def serve(address: str, port: int) -> None:
    """Serve bulk TCP transfers until killed. A client's first byte selects whether the server sends or receives."""

    def handle(connection: socket.socket) -> None:
        with connection, suppress(OSError):  # the client reports broken transfers
            connection.settimeout(STALL_TIMEOUT_S)
            sending = connection.recv(1) == b"u"
            while True:
                transfer_block(connection, sending)

    with cubic_socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind((address, port))
        server.listen()
        while True:
            spawn(handle, server.accept()[0])


def transfer(address: str, port: int, direction: str) -> None:
    """Run a bulk TCP transfer forever, reconnecting after errors. Logs each error, and the byte count every second."""
    while True:
        try:
            with cubic_socket() as connection:
                connection.settimeout(STALL_TIMEOUT_S)
                connection.connect((address, port))
                connection.sendall(direction[0].encode())
                while True:
                    size, until = 0, time.monotonic() + 1
                    while time.monotonic() < until:
                        size += transfer_block(connection, direction == "down")
                    log(bytes=size)
        except OSError as error:
            log(broken=str(error))
            time.sleep(CONNECT_INTERVAL_S)


def connect(addresses: list[str], port: int) -> None:
    """Log whether a new connection to each address echoes a byte."""
    started_ns, ok = time.monotonic_ns(), True
    try:
        for address in addresses:
            with socket.create_connection((address, port), CONNECT_TIMEOUT_S) as connection:
                connection.sendall(b"?")
                transfer_block(connection, sending=False)
    except OSError:
        ok = False
    log(t_ns=started_ns, ok=ok)


def main() -> None:
    """Run the mode named on the command line."""
    mode, port, addresses = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
    if mode == "serve":
        serve(addresses[0], port)
    elif mode == "connect":
        for _ in range(int(LIFETIME_S / CONNECT_INTERVAL_S)):
            spawn(connect, addresses, port)
            time.sleep(CONNECT_INTERVAL_S)
    else:
        for _ in range(TRANSFERS):
            spawn(transfer, addresses[0], port, mode)
        time.sleep(LIFETIME_S)


if __name__ == "__main__":
    main()
