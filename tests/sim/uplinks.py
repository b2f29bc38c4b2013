"""Delay, jitter and queues on the probe path. With them the product's own prober runs, packet by packet."""

import socket
from collections import Counter, deque
from contextvars import copy_context
from dataclasses import dataclass

from dataplane.host.traffic import Traffic
from tests.sim.virtual_time import NO_PROCESS, current_host

BYTES_PER_S, PACKET_BYTES, ACK_BYTES = 1_250_000, 1280, 52
JITTER = 0.1
BFD_IDLE_S = 0.3
RESTING_BFD_GAP_S, LONGEST_BFD_GAP_S = 0.825, 0.9
"""BIRD sends after 75 to 90 % of the interval."""
MAX_BURST = 2
"""Losses in a row. A longer burst before any other loss cannot be told from a failure of that one path."""


@dataclass
class Queue:
    """One direction of an uplink, as a fluid: `load` is the offered traffic as a multiple of the line rate."""

    depth_s: float = 0.0
    load: float = 0.0
    backlog_s: float = 0.0
    at_s: float = 0.0

    def advance(self, now):
        self.backlog_s = min(max(self.backlog_s + (self.load - 1) * (now - self.at_s), 0.0), self.depth_s)
        self.at_s = now

    def wait_s(self, now, random):
        """How long a packet waits; None if it is dropped."""
        self.advance(now)
        full = self.load > 1 and self.backlog_s >= self.depth_s
        return None if full and random.random() > 1 / self.load else self.backlog_s


class Uplink:
    """A gateway's line. `up` leads to the edges."""

    def __init__(self):
        self.up, self.down = Queue(), Queue()
        self.loss = 0.0
        """The share of round trips that fail."""
        self.burst = Counter()
        self.probed_s = {}
        """When each kind of probe was last sent; "" is the small one."""
        self.drops = set()
        """What never passes: "large packets" or "new connections"."""


def _gateway(host, device):
    peers = host.tunnels.devices[device].peers if device in host.tunnels.devices else ()
    return next((name for name, gateway in host.wires.gateways.items() if gateway.public_key in peers), None)


def _passes(host, device, kind):
    link = host.wires.uplinks[_gateway(host, device)]
    link.probed_s[kind] = host.loop.now
    lost = link.loss and link.burst[kind] < MAX_BURST and host.wires.random.random() < link.loss
    link.burst[kind] = link.burst[kind] + 1 if lost else 0
    return kind not in link.drops and not lost


class TcpSocket:
    """In place of the socket of a `ConnectProbe`."""

    reached = False

    def __init__(self, *_settings):
        pass

    def setsockopt(self, level, option, value):
        if option == socket.SO_BINDTODEVICE:
            host, device = current_host(), value.decode()
            self.reached = host.paths.get(device, (False,))[0] and _passes(host, device, "new connections")

    setblocking = bind = connect = close = __init__


class LanEcho:
    """In place of the `EchoSockets` of a `LanProbe`."""

    def __init__(self, on_readable, *_settings):
        self.host, self.on_readable, self.replies = current_host(), on_readable, deque()

    def send(self, address, number, packet_bytes):
        self.host.wires.uplinks[self.host.name].probed_s["lan"] = self.host.loop.now
        if address in self.host.wires.on_lan(self.host):
            self.replies.append((number, address))
            self.host.loop.call_later(0.0005, self.on_readable)
        return 0

    def receive(self, on_answer):
        while self.replies:
            on_answer(*self.replies.popleft())

    def close(self):
        pass


class Echo:
    """In place of `EchoSocket`. Packets keep their order."""

    def __init__(self, source, destination, device, namespace):
        self.host, self.device, self.context = current_host(), device, copy_context()
        self.replies, self.on_readable, self.last_s = deque(), None, {"up": 0.0, "down": 0.0}

    def listen(self, on_readable):
        self.on_readable = on_readable

    def send(self, destination, number, packet_bytes):
        self.host.wires.probes[self.host.name, self.device] += 1
        if _passes(self.host, self.device, "large packets" if packet_bytes else ""):
            self._travel("down", self._reflect, number)
        return 0

    def _travel(self, direction, arrive, number):
        wires, loop = self.host.wires, self.host.loop
        if (gateway := _gateway(self.host, self.device)) is None:
            return
        wait_s = getattr(wires.uplinks[gateway], direction).wait_s(loop.now, wires.random)
        if wait_s is not None:
            at_s = loop.now + wait_s + wires.rtt_s / 2 * wires.random.uniform(1 - JITTER, 1 + JITTER)
            self.last_s[direction] = at_s = max(at_s, self.last_s[direction] + 1e-5)
            loop.call_later(at_s - loop.now, arrive, number, context=NO_PROCESS)

    def _reflect(self, number):
        if self.host.paths.get(self.device, (False,))[0]:
            self._travel("up", self._deliver, number)

    def _deliver(self, number):
        self.host.wires.replies[self.host.name, self.device] += 1
        if self.on_readable is not None:
            self.replies.append(number)
            self.host.loop.call_soon(self.on_readable, context=self.context)

    def receive(self, on_answer):
        while self.replies:
            on_answer(self.replies.popleft(), "")

    def renew_identifier(self):
        pass

    def close(self):
        self.on_readable = None


class TunnelCounters:
    """In place of `Counters`: probe replies, BFD, and the bulk traffic with its ACKs."""

    def __init__(self, device, namespace):
        self.host, self.device = current_host(), device
        self.at_s, self.packets, self.bytes, self.sent = self.host.loop.now, 0.0, 0.0, 0.0

    def read(self):
        host, wires = self.host, self.host.wires
        span_s, self.at_s = host.loop.now - self.at_s, host.loop.now
        if (gateway := _gateway(host, self.device)) is None:
            return None
        link, full = wires.uplinks[gateway], span_s * BYTES_PER_S / PACKET_BYTES
        self.sent += full * link.down.load
        if wires.gateways[gateway].powered and (gateway, host.name) not in wires.cut:
            data, acks = full * min(link.up.load, 1), full * min(link.down.load, 1) / 2
            self.packets += data + acks + span_s / (RESTING_BFD_GAP_S if host.bird.bfd_slow else BFD_IDLE_S)
            self.bytes += data * PACKET_BYTES + acks * ACK_BYTES
        packets = int(self.packets) + wires.replies[host.name, self.device]
        sent_packets = int(self.sent) + wires.probes[host.name, self.device]
        return Traffic(int(self.bytes), packets, int(self.sent) * PACKET_BYTES, sent_packets)

    def close(self):
        pass
