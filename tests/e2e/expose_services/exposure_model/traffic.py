"""Both ends of all flows, and taps on the home routers and a printer. One thread serves all their sockets.

Every flow sends a numbered request in each round, which the other end answers. On every second flow that end also
streams, so that it is the first to speak after a fault. A download's end always streams, in full-sized packets.
"""

import ctypes
import itertools
import os
import selectors
import socket
import struct
import threading
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from tests.e2e.expose_services.exposure_model.model import SERVICE_PORTS, Probe

ROUND_S = 0.2
MESSAGE = struct.Struct("!cII")
REQUEST, ANSWER, STREAM = b"?", b"!", b">"
DOWNLOAD_MESSAGES = {"tcp": 2000, "udp": 130}
"""What a download gets in each round."""
INITIAL_TTL = 64
TCP_REPAIR = 19
SO_ATTACH_FILTER = 26
LIBC = ctypes.CDLL(None, use_errno=True)


class Arrival(NamedTuple):
    host: str
    port: int
    source: str
    source_port: int
    house: int


class Leak(NamedTuple):
    source: str
    protocol: str
    source_port: int
    destination: str
    port: int


@dataclass(eq=False)
class Flow:
    """`arrivals`, `answers` and `streamed` are by round. The last two hold the sender's address and port."""

    probe: Probe
    number: int
    own_port: int
    sock: socket.socket
    destination: tuple
    owned: list
    far_end: tuple | None = None
    is_muted: bool = False
    """The far end does not stream."""
    is_download: bool = False
    error: str = ""
    sent: list = field(default_factory=list)
    arrivals: dict = field(default_factory=dict)
    answers: dict = field(default_factory=dict)
    streamed: dict = field(default_factory=dict)

    def __str__(self):
        source = f"{self.probe.source} {self.probe.source_port or self.own_port}"
        return f"{self.probe.protocol} {source} > {self.destination[0]} {self.destination[1]}"


@contextmanager
def _network_of(pid):
    def enter(file):
        if LIBC.setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), "setns")

    with open("/proc/thread-self/ns/net") as own, open(f"/proc/{pid}/ns/net") as other:
        enter(other)
        try:
            yield
        finally:
            enter(own)


class Traffic:
    """Hold `lock` to read a flow."""

    def __init__(self):
        self.lock = threading.RLock()
        self._round = 0
        self._flows = {}
        self._pids = {}
        self._listeners = {}
        self._houses = WeakKeyDictionary()
        """By socket. Both houses have the same addresses; clients count as the first."""
        self._leaks = []
        self._strays = []
        self._numbers = itertools.count()
        self._ports = itertools.cycle(range(10000, 32000))
        self._selector = selectors.DefaultSelector()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self):
        self._stopped = True
        self._thread.join()
        for key in list(self._selector.get_map().values()):
            self._discard(key.fileobj)
        self._selector.close()

    def attach(self, address, pid, ports, house=1):
        """Serve `ports` on this address of the host with that PID."""
        with self.lock:
            self._pids[house, address] = pid
            for protocol, port in itertools.product(("tcp", "udp"), ports):
                sock = self._listeners[house, address, protocol, port] = self._bind(address, protocol, port, house)
                if protocol == "tcp":
                    sock.listen(512)
                    self._selector.modify(sock, selectors.EVENT_READ, self._accept)

    def detach(self, address, ports, house=1):
        """Close the listeners on these ports, and their connections."""
        with self.lock:
            for key in list(self._selector.get_map().values()):
                own, port, *_ = key.fileobj.getsockname()
                if own == address and port in ports and self._houses[key.fileobj] == house:
                    self._discard(key.fileobj)

    def tap(self, pid, device):
        """Record the packets for 198.51.100.0/24 and 2001:db8::/32 that a host receives on `device`."""
        for ethertype, offset, mask, prefix in (
            (0x0800, 16, 0xFFFFFF00, 0xC6336400),
            (0x86DD, 24, 0xFFFFFFFF, 0x20010DB8),
        ):
            # Classic BPF: load a word of the destination, mask it, compare it, and accept or ignore the packet.
            program = ((0x20, 0, 0, offset), (0x54, 0, 0, mask), (0x15, 0, 1, prefix), (6, 0, 0, 128), (6, 0, 0, 0))
            code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
            with self.lock, _network_of(pid):
                sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 5, ctypes.addressof(code)))
                sock.bind((device, ethertype))
                self._selector.register(sock, selectors.EVENT_READ, self._record_leak)

    def tap_strays(self, pid, device):
        """Record the packets for the services' ports that a router has forwarded to a host."""
        for ethertype in (0x0800, 0x86DD):
            with self.lock, _network_of(pid):
                sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                sock.bind((device, ethertype))
                self._selector.register(sock, selectors.EVENT_READ, self._record_stray)

    def take_strays(self):
        with self.lock:
            self._serve()
            strays, self._strays = self._strays, []
        return strays

    def take_leaks(self):
        with self.lock:
            self._serve()
            leaks = self._leaks
            self._leaks = []
        return leaks

    def open(self, probe, is_download=False):
        with self.lock:
            in_use = {flow.own_port for flow in self._flows.values()}
            port = next(each for each in self._ports if each not in in_use)
            if probe.source_port:
                sock = self._listeners[1, probe.source, "udp", probe.source_port]
                owned = self._bind(probe.destination, "udp", port)
            else:
                sock = owned = self._bind(probe.source, probe.protocol, port)
            flow = Flow(probe, next(self._numbers), port, sock, (probe.destination, probe.port or port), [owned])
            flow.is_download = is_download
            if probe.protocol == "tcp":
                sock.connect_ex(flow.destination)
                self._selector.modify(sock, selectors.EVENT_READ, partial(self._read_stream, flow=flow))
            if is_download:
                self._selector.modify(sock, selectors.EVENT_READ, partial(self._read_download, flow=flow))
            self._flows[flow.number] = flow
            return flow

    def end(self, flow):
        with self.lock:
            del self._flows[flow.number]
            for sock in flow.owned:
                self._discard(sock, reset=sock is flow.sock)

    def send_round(self):
        """Send on all flows now, and return the round's number."""
        with self.lock:
            assert self._thread.is_alive()
            self._round += 1
            for flow in self._flows.values():
                if flow.far_end and flow.is_download:
                    self._send(*flow.far_end, bytes(MESSAGE.size * DOWNLOAD_MESSAGES[flow.probe.protocol]))
                elif flow.far_end and flow.number % 2 and not flow.is_muted:
                    self._send(*flow.far_end, MESSAGE.pack(STREAM, flow.number, self._round))
                self._send(flow.sock, flow.destination, MESSAGE.pack(REQUEST, flow.number, self._round))
                flow.sent.append(self._round)
            return self._round

    def _run(self):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -10)
        due = 0
        while not self._stopped:
            self._selector.select(max(due - time.monotonic(), 0))
            self._serve()
            if time.monotonic() >= due:
                self.send_round()
                due = time.monotonic() + ROUND_S

    def _serve(self):
        with self.lock:
            for key, _ in self._selector.select(0):
                with suppress(BlockingIOError):
                    while key.fileobj.fileno() >= 0:
                        key.data(key.fileobj)

    def _bind(self, address, protocol, port, house=1):
        kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
        with _network_of(self._pids[house, address]):
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind | socket.SOCK_NONBLOCK)
        if protocol == "tcp":
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.bind((address, port))
        self._houses[sock] = house
        self._selector.register(sock, selectors.EVENT_READ, self._read_datagram)
        return sock

    def _discard(self, sock, reset=False):
        """Close a socket without a FIN, whose retransmissions would be counted in later steps."""
        if sock.fileno() < 0:
            return
        self._selector.unregister(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if not reset:
            with suppress(OSError):  # it is no TCP connection
                sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        sock.close()

    def _send(self, sock, peer, data):
        with suppress(OSError):  # shows as a missing answer
            sock.sendto(data, peer)

    def _accept(self, listener):
        sock, _ = listener.accept()
        sock.setblocking(False)
        self._houses[sock] = self._houses[listener]
        self._selector.register(sock, selectors.EVENT_READ, self._read_stream)

    def _read_stream(self, sock, flow=None):
        try:
            data = sock.recv(MESSAGE.size, socket.MSG_PEEK)
            if not data.startswith((REQUEST, ANSWER, STREAM)):  # the end, or a health check's HTTP request
                raise ConnectionError("closed")
            if len(data) < MESSAGE.size:
                raise BlockingIOError
            self._receive(sock, sock.getpeername()[:2], sock.recv(MESSAGE.size))
        except BlockingIOError:
            raise
        except OSError as error:
            self._discard(sock)
            if flow:
                flow.error = str(error)

    def _read_download(self, sock, flow):
        try:
            if not (data := sock.recv(65536)):
                raise ConnectionError("closed")
            flow.streamed[self._round] = len(data)
        except BlockingIOError:
            raise
        except OSError:
            self._discard(sock)

    def _read_datagram(self, sock):
        data, peer = sock.recvfrom(99)
        if len(data) == MESSAGE.size:
            self._receive(sock, peer[:2], data)
        elif not data:  # a health check
            self._send(sock, peer, b"up")

    def _receive(self, sock, peer, data):
        kind, number, sent_in = MESSAGE.unpack(data)
        if (flow := self._flows.get(number)) is None:
            return
        if kind == REQUEST:
            flow.arrivals[sent_in] = Arrival(*sock.getsockname()[:2], *peer, self._houses[sock])
            flow.far_end = (sock, peer)
            if flow.probe.protocol == "tcp" and sock not in flow.owned:
                flow.owned.append(sock)
            self._send(sock, peer, MESSAGE.pack(ANSWER, number, sent_in))
        elif sock is flow.sock:
            (flow.answers if kind == ANSWER else flow.streamed)[sent_in] = peer

    def _record_leak(self, sock):
        packet, (_, _, kind, *_) = sock.recvfrom(128)
        if kind == socket.PACKET_HOST:  # and not flooded by the switch
            self._leaks.append(_parse(packet)[0])

    def _record_stray(self, sock):
        packet, (_, _, kind, *_) = sock.recvfrom(128)
        if kind == socket.PACKET_HOST:
            stray, ttl = _parse(packet)
            if stray.port in SERVICE_PORTS and ttl < INITIAL_TTL:
                self._strays.append(stray)


def _parse(packet):
    """Return a packet's addresses and ports, and its TTL."""
    if packet[0] >> 4 == 4:
        ttl, number, source, destination, *ports = struct.unpack_from("!8xBB2x4s4sHH", packet)
    else:
        number, ttl, source, destination, *ports = struct.unpack_from("!6xBB16s16sHH", packet)
    text = partial(socket.inet_ntop, socket.AF_INET if len(source) == 4 else socket.AF_INET6)
    protocol = {6: "tcp", 17: "udp"}.get(number, "icmp")
    if protocol == "icmp":
        ports = divmod(ports[0], 256)  # type and code
    return Leak(text(source), protocol, ports[0], text(destination), ports[1]), ttl
