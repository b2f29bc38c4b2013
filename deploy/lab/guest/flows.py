"""Opens new flows at a fixed rate, whether or not earlier ones were answered; standard library only.

python -I -S flows.py KIND RATE SECONDS ADDRESS PORT[,PORT]... [KEPT_RATE ECHO_PORT]

KIND is `udp` (one datagram and its echo), `tcp` (a handshake and a reset) or `http` (one request; the server closes).
Each second, KEPT_RATE more connections to a TCP echo server stay open. They carry a request every 2 s, and a last
one at the end. Prints `ready`, and after SECONDS one line of JSON with CLOCK_MONOTONIC times in ns:

- `answered`: [time, flows answered so far], about ten times a second and at the end;
- `kept`: [time of its first echo, whether it echoed at the end] per kept connection that was ever established.
"""

import json
import resource
import select
import socket
import struct
import sys
import time
from collections import deque
from dataclasses import dataclass

SOURCE_PORTS = range(1024, 32_000)
"""Used in turn, so that each flow is new to conntrack. They lie below the kernel's ephemeral ports."""
TICK_S, SAMPLE_S, FLOW_TIMEOUT_S, REQUEST_INTERVAL_S, GRACE_S = 0.002, 0.1, 0.9, 2.0, 5.0
"""FLOW_TIMEOUT_S is below TCP's first retransmission, so an outage is not followed by a burst of old flows."""
BURST = 64
"""The most flows per pass. After a stall, replies are read in between."""
RESET = struct.pack("ii", 1, 0)
REQUEST = b"GET / HTTP/1.0\r\n\r\n"


class ShortFlows:
    """Flows that end with their first reply."""

    def __init__(self, poll: select.epoll, kind: str, address: str, ports: list[int]) -> None:
        self.poll, self.kind, self.targets = poll, kind, [(address, port) for port in ports]
        self.started = self.answered = 0
        self.waiting: dict[int, socket.socket] = {}
        self.deadlines: deque[tuple[float, socket.socket]] = deque()

    def start(self, now: float) -> None:
        """Open the next flow. One that fails locally counts as started and is never answered."""
        cycle, target = divmod(self.started, len(self.targets))
        self.started += 1
        udp = self.kind == "udp"
        sock = socket.socket(socket.AF_INET, (socket.SOCK_DGRAM if udp else socket.SOCK_STREAM) | socket.SOCK_NONBLOCK)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("", SOURCE_PORTS[cycle % len(SOURCE_PORTS)]))
            sock.connect_ex(self.targets[target])
            if udp:
                sock.send(b"?")
        except OSError:
            sock.close()
            return
        self.waiting[sock.fileno()] = sock
        self.deadlines.append((now + FLOW_TIMEOUT_S, sock))
        self.poll.register(sock, select.EPOLLIN if udp else select.EPOLLOUT)

    def advance(self, descriptor: int, events: int) -> None:
        """Handle a poll event of a waiting flow."""
        sock = self.waiting[descriptor]
        try:
            if events & select.EPOLLERR:
                pass
            elif self.kind == "tcp":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
                self.answered += 1
            elif events & select.EPOLLOUT:
                sock.send(REQUEST)
                self.poll.modify(sock, select.EPOLLRDHUP)
                return
            else:
                self.answered += bool(sock.recv(4096))
        except OSError:
            pass
        self.waiting.pop(descriptor).close()

    def expire(self, now: float) -> None:
        """Close the flows that were not answered in time."""
        while self.deadlines and self.deadlines[0][0] < now:
            if (descriptor := self.deadlines.popleft()[1].fileno()) >= 0:
                self.waiting.pop(descriptor).close()


@dataclass
class LongLivedConnection:
    """A connection that stays open."""

    socket: socket.socket
    established_ns: int = 0
    unanswered: int = 0
    broken: bool = False


class LongLivedConnections:
    """Connections to an echo server that stay open until the end."""

    def __init__(self, poll: select.epoll, target: tuple[str, int]) -> None:
        self.poll, self.target = poll, target
        self.all: dict[int, LongLivedConnection] = {}
        self.due: deque[tuple[float, LongLivedConnection]] = deque()

    def start(self) -> None:
        """Open another connection."""
        sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        sock.connect_ex(self.target)
        self.all[sock.fileno()] = LongLivedConnection(sock)
        self.poll.register(sock, select.EPOLLOUT)

    def advance(self, descriptor: int, events: int, now: float) -> None:
        """Handle a poll event: send the first request once connected, or read an echo."""
        connection = self.all[descriptor]
        if events == select.EPOLLOUT:
            self.poll.modify(descriptor, select.EPOLLIN)
            self.send_request(connection, now)
            return
        try:
            echoed = len(connection.socket.recv(4096))
        except OSError:
            echoed = 0
        if echoed:
            connection.unanswered -= echoed
            connection.established_ns = connection.established_ns or time.monotonic_ns()
        else:
            connection.broken = True
            self.poll.unregister(descriptor)

    def send_request(self, connection: LongLivedConnection, now: float) -> None:
        """Send a request and schedule the next."""
        try:
            connection.unanswered += connection.socket.send(b"?")
        except OSError:
            connection.broken = True
        else:
            self.due.append((now + REQUEST_INTERVAL_S, connection))

    def send_due(self, now: float) -> None:
        """Send the requests that are due."""
        while self.due and self.due[0][0] <= now:
            self.send_request(self.due.popleft()[1], now)

    @property
    def has_pending(self) -> bool:
        """Whether an echo is still expected."""
        return any(each.unanswered and not each.broken for each in self.all.values())


def main(arguments: list[str]) -> None:
    """Run the workload and print its result."""
    kind, rate, seconds, address, ports, long_lived_rate, echo_port = [*arguments, "0", "0"][:7]
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    poll = select.epoll()
    short = ShortFlows(poll, kind, address, [int(port) for port in ports.split(",")])
    long_lived = LongLivedConnections(poll, (address, int(echo_port)))
    samples: list[tuple[int, int]] = []

    def receive(now: float) -> None:
        for descriptor, events in poll.poll(0):
            if descriptor in short.waiting:
                short.advance(descriptor, events)
            else:
                long_lived.advance(descriptor, events, now)
        short.expire(now)

    print("ready", flush=True)
    started = time.monotonic()
    while (elapsed_s := (now := time.monotonic()) - started) < float(seconds):
        if elapsed_s >= len(samples) * SAMPLE_S:
            samples.append((time.monotonic_ns(), short.answered))
        for _ in range(min(BURST, due := int(elapsed_s * int(rate)) - short.started)):
            short.start(now)
        if len(long_lived.all) < elapsed_s * int(long_lived_rate):
            long_lived.start()
        long_lived.send_due(now)
        if due <= BURST:
            time.sleep(TICK_S)
        receive(now)
    # Spread the last requests as before: all at once would overflow the tunnel's queue.
    ended = time.monotonic()
    while (now := time.monotonic()) < ended + GRACE_S:
        last_round = bool(long_lived.all) and now < ended + REQUEST_INTERVAL_S + SAMPLE_S
        if last_round:
            long_lived.send_due(now)
        elif not (short.waiting or long_lived.has_pending):
            break
        time.sleep(TICK_S)
        receive(now)
    samples.append((time.monotonic_ns(), short.answered))
    outcomes = [(e.established_ns, not (e.broken or e.unanswered)) for e in long_lived.all.values() if e.established_ns]
    result = {"t_ns": time.monotonic_ns(), "started": short.started, "answered": samples, "kept": outcomes}
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
