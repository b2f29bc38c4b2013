"""The pod's echo server. Run as `python -I -S echo.py udp|tcp PORT ADDRESS[,ADDRESS]...`; standard library only."""

import itertools
import resource
import selectors
import socket
import sys
import time

SO_RCVBUFFORCE = 33  # socket(7); lets root exceed rmem_max
RCVBUF_BYTES = 1 << 22
"""Receive buffer for several seconds of requests, so that a scheduling stall does not look like packet loss."""
WHO = b"who"
"""This datagram is answered with the source address that the server sees."""
BURST_SIZE, PAUSE_S = 16, 0.001
"""Replies per burst, and the pause between bursts.

Hundreds are pending after a stall, and the socket of wireguard-go 0.0.20220316 buffers only about 270.
"""


def family_of(address: str) -> socket.AddressFamily:
    """Return the socket address family of an IPv4 or IPv6 address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def echo_udp(addresses: list[str], port: int) -> None:
    """Echo UDP datagrams until killed."""
    with selectors.DefaultSelector() as selector:
        for address in addresses:
            server = socket.socket(family_of(address), socket.SOCK_DGRAM)
            server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RCVBUF_BYTES)
            server.bind((address, port))
            server.setblocking(False)
            selector.register(server, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                echo_pending(key.fileobj)  # type: ignore[arg-type]


def echo_pending(server: socket.socket) -> None:
    """Echo all pending datagrams, paced so that the tunnel does not drop them."""
    for number in itertools.count(1):
        try:
            data, sender = server.recvfrom(65536)
        except BlockingIOError:
            return
        try:
            server.sendto(sender[0].encode() if data == WHO else data, sender)
        except OSError as error:
            # No return route at the moment; the client correctly counts a loss.
            print(f"cannot reply to {sender}: {error}", flush=True)
        if number % BURST_SIZE == 0:
            time.sleep(PAUSE_S)


def echo_tcp(addresses: list[str], port: int) -> None:
    """Echo data on concurrent TCP connections until killed."""
    # A thousand new connections may overlap a thousand old ones, exceeding the default limit of 1,024 open files.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with selectors.DefaultSelector() as selector:
        servers = [socket.create_server((each, port), family=family_of(each), backlog=64) for each in addresses]
        for server in servers:
            selector.register(server, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select():
                if key.fileobj in servers:
                    connection, _ = key.fileobj.accept()
                    connection.settimeout(5.0)
                    selector.register(connection, selectors.EVENT_READ)
                    continue
                connection = key.fileobj  # type: ignore[assignment]
                try:
                    data = connection.recv(65536)
                    if data:
                        connection.sendall(data)
                except OSError:
                    data = b""  # The client reset the connection or stalled; close it.
                if not data:
                    selector.unregister(connection)
                    connection.close()


if __name__ == "__main__":
    {"udp": echo_udp, "tcp": echo_tcp}[sys.argv[1]](",".join(sys.argv[3:]).split(","), int(sys.argv[2]))
