"""Tenant workload: periodic requests on long-lived TCP connections, and a steady UDP stream; standard library only.

python -I -S sessions.py CONNECTIONS EVERY_MS FIRST_PORT PORT[,UDP_PORT] ADDRESS...

Opens CONNECTIONS connections to each address, with source ports from FIRST_PORT, and prints `ready`. Each sends a
request every EVERY_MS. When stdin closes, it waits for outstanding replies and prints statistics as JSON.
"""

import errno
import json
import os
import selectors
import socket
import sys
import time
from dataclasses import dataclass, field

REQUEST_BYTES = 8
PROBE_INTERVAL_S, GRACE_S, CONNECT_TIMEOUT_S = float(os.environ.get("DATAGRAM_EVERY_S", "0.01")), 4.0, 5.0
"""Interval between datagrams, timeout for the last replies, and connect timeout."""


def family_of(address: str) -> socket.AddressFamily:
    """Return the socket address family of an IPv4 or IPv6 address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


@dataclass
class Connection:
    """One TCP connection. `missing`: reply bytes still outstanding."""

    socket: socket.socket
    due_s: float
    requested_s: float = 0.0
    missing: int = 0
    longest_s: float = 0.0
    failure: str = ""

    @property
    def is_waiting(self) -> bool:
        """Whether a reply is outstanding on a connection that has not failed."""
        return bool(self.missing) and not self.failure

    def send_request(self, now: float, interval_s: float) -> None:
        """Send a request to the echo server and schedule the next one. A send error marks the connection as failed."""
        self.due_s += interval_s
        try:
            self.socket.sendall(bytes(REQUEST_BYTES))
        except OSError as error:
            self.failure = str(error)
            return
        self.requested_s, self.missing = now, REQUEST_BYTES

    def receive(self, now: float) -> None:
        """Read the available reply bytes, and record the latency once the reply is complete."""
        try:
            data = self.socket.recv(4096)
        except OSError as error:
            self.failure = str(error)
            return
        self.failure = "" if data else "closed by the peer"
        self.missing -= len(data)
        if self.missing <= 0:
            self.missing, self.longest_s = 0, max(self.longest_s, now - self.requested_s)


@dataclass
class Stream:
    """A stream of numbered datagrams to one echo server. `echoed`: the numbers echoed so far."""

    socket: socket.socket
    sent: int = 0
    due_s: float = 0.0
    echoed: set[int] = field(default_factory=set)

    @property
    def is_waiting(self) -> bool:
        """Whether the latest datagram is still unanswered."""
        return self.sent > 0 and self.sent not in self.echoed

    def send(self) -> None:
        """Send the next datagram; a send error counts as a loss."""
        self.sent += 1
        self.due_s += PROBE_INTERVAL_S
        try:
            self.socket.send(self.sent.to_bytes(REQUEST_BYTES, "big"))
        except OSError:
            return

    def receive(self, _now: float) -> None:
        """Receive one echoed datagram."""
        try:
            self.echoed.add(int.from_bytes(self.socket.recv(64)[:REQUEST_BYTES], "big"))
        except OSError:
            return

    def longest_gap(self) -> int:
        """Length of the longest run of lost datagrams."""
        longest = gap = 0
        for number in range(1, self.sent + 1):
            gap = 0 if number in self.echoed else gap + 1
            longest = max(longest, gap)
        return longest


def connect_with_retry(sock: socket.socket, address: str, port: int) -> None:
    """Connect, retrying for CONNECT_TIMEOUT_S while a connection from the same source port is still closing."""
    end = time.monotonic() + CONNECT_TIMEOUT_S
    while True:
        try:
            sock.connect((address, port))
            return
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL or time.monotonic() > end:
                raise
        time.sleep(0.05)


def connect(count: int, first_port: int, port: int, address: str) -> list[socket.socket]:
    """Open `count` connections from consecutive source ports, which may have been in use recently."""
    sockets = []
    for number in range(count):
        sock = socket.socket(family_of(address), socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.bind(("", first_port + number))
        sock.settimeout(CONNECT_TIMEOUT_S)
        connect_with_retry(sock, address, port)
        sock.setblocking(False)
        sockets.append(sock)
    return sockets


def run(connections: list[Connection], streams: list[Stream], interval_s: float) -> None:
    """Send TCP requests and UDP datagrams until stdin closes, then wait up to GRACE_S for outstanding echoes."""
    end = float("inf")
    flows: list[Connection | Stream] = [*connections, *streams]
    with selectors.DefaultSelector() as selector:
        for entry in flows:
            selector.register(entry.socket, selectors.EVENT_READ, entry)
        selector.register(sys.stdin, selectors.EVENT_READ)
        while (now := time.monotonic()) < end:
            sending = end == float("inf")
            for connection in connections if sending else ():
                if connection.due_s <= now and not connection.missing and not connection.failure:
                    connection.send_request(now, interval_s)
            for stream in streams if sending else ():
                while stream.due_s <= now:
                    stream.send()
            if not sending and not any(flow.is_waiting for flow in flows):
                return
            idle = (flow.due_s for flow in flows if isinstance(flow, Stream) or not (flow.missing or flow.failure))
            due_s = min(idle, default=now) if sending else end
            for key, _ in selector.select(max(due_s - now, 0.001)):
                if key.data is None:
                    selector.unregister(sys.stdin)
                    end = time.monotonic() + GRACE_S
                    continue
                key.data.receive(time.monotonic())
                if isinstance(key.data, Connection) and key.data.failure:
                    selector.unregister(key.fileobj)


def main(arguments: list[str]) -> int:
    """Open the connections, run the workload and print its statistics."""
    count, every_ms, first_port = map(int, arguments[:3])
    ports = [int(port) for port in arguments[3].split(",")]
    interval_s, sockets, streams = every_ms / 1000, [], []
    for address in arguments[4:]:
        sockets += connect(count, first_port, ports[0], address)
        probe = socket.socket(family_of(address), socket.SOCK_DGRAM)
        probe.connect((address, ports[-1]))
        probe.setblocking(False)
        streams.append(Stream(probe))
    print("ready", flush=True)
    now = time.monotonic()
    connections = [Connection(sock, now + interval_s * n / len(sockets)) for n, sock in enumerate(sockets)]
    for stream in streams:
        stream.due_s = now
    run(connections, streams, interval_s)
    failures = [connection.failure for connection in connections if connection.failure]
    result = {
        "connections": len(connections),
        "reset": len(failures),
        "hung": sum(connection.is_waiting for connection in connections),
        "longest_ms": round(max((connection.longest_s for connection in connections), default=0.0) * 1000, 1),
        "datagrams": sum(stream.sent for stream in streams),
        "lost": sum(stream.sent - len(stream.echoed) for stream in streams),
        "gap_ms": max((stream.longest_gap() for stream in streams), default=0) * PROBE_INTERVAL_S * 1000,
        "failures": sorted(set(failures)),
    }
    print(json.dumps(result), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
