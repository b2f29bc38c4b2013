"""Checks whether pods answer this host: by ping or, since a NetworkPolicy may drop ICMP, by a TCP handshake."""

import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from dataplane.probe.connect import half_open_socket
from dataplane.probe.icmp import EchoSockets
from dataplane.probe.timer import Timer
from fsm.ports import Clock

INTERVAL_S = 0.5
REACHED_AFTER, DOUBTFUL_AFTER, MISSED_AFTER = 3, 2, 5
"""Consecutive answers that make a pod reached, and consecutive misses that end this and that make it missed.

The gaps between them exceed the hosts' difference in phase. So when a pod dies or returns, no host lists it as missed
while another lists it as reached.
"""
PERSISTENT_AFTER = 12
"""Consecutive misses that outlast the normal removal of a deleted pod from the targets."""
_RESET_AFTER_S = 0.1
"""When a handshake is reset. Its last ACK is delayed by 200 ms, so the pod's program never sees a connection."""


@dataclass(slots=True)
class _Pod:
    port: int
    replies: int = 0
    misses: int = 0
    reached: bool = False
    ever_replied: bool = False
    probed: bool = False
    echoed: bool = False
    connected: bool = False
    attempt: socket.socket | None = None

    def end_round(self) -> None:
        if self.echoed or self.connected:
            self.replies, self.misses, self.ever_replied = self.replies + 1, 0, True
            self.reached = self.reached or self.replies >= REACHED_AFTER
        elif self.probed:
            self.replies, self.misses = 0, self.misses + 1
            self.reached = self.reached and self.misses < DOUBTFUL_AFTER

    def close(self) -> None:
        if self.attempt is not None:
            self.attempt.close()
            self.attempt = None


@dataclass(frozen=True, slots=True)
class PodResults:
    """Pod addresses by result. `persistent` and `lost`, which have answered before, are subsets of `missed`."""

    reached: frozenset[str] = frozenset()
    missed: frozenset[str] = frozenset()
    persistent: frozenset[str] = frozenset()
    lost: frozenset[str] = frozenset()


class PodProbe:
    """Probes pods from the source address that the kernel chooses, which is the one that kube-proxy masquerades to.

    It counts rounds rather than time and reads queued replies first, so a stall of this process is not an outage.
    """

    def __init__(self, clock: Clock, namespace: str | None = None, interval_s: float = INTERVAL_S) -> None:
        self._clock, self._namespace, self._interval_s = clock, namespace, interval_s
        self.results = PodResults()
        self.on_change: Callable[[], None] = lambda: None
        """Called from the event loop when `results` changes. It must not block or raise."""
        self._pods: dict[str, _Pod] = {}
        self._sockets = EchoSockets(self._read_echoes, namespace=namespace)
        self._tick_timer, self._reset_timer = Timer(clock, self._tick), Timer(clock, self._collect)
        self._round = 0

    def set_targets(self, ports: Mapping[str, int]) -> None:
        """Set the addresses to probe, each with a TCP port or 0. Addresses that stay keep their results."""
        before = self._pods
        self._pods = {address: before.get(address) or _Pod(port) for address, port in ports.items()}
        for address, pod in before.items():
            if address in ports:
                pod.port = ports[address]
            else:
                pod.close()
        if not ports:
            self.close()
        elif not before:
            self._tick()
        self._publish()

    def close(self) -> None:
        """Stop probing and close the sockets."""
        self._tick_timer.cancel()
        self._reset_timer.cancel()
        while self._pods:
            self._pods.popitem()[1].close()
        self._sockets.close()

    def _tick(self) -> None:
        self._tick_timer.schedule(self._clock.now() + self._interval_s)
        self._collect()
        self._round += 1
        for address, pod in self._pods.items():
            pod.end_round()
            pod.close()
            if pod.port and pod.probed and not pod.echoed:
                self._connect(address, pod)
            pod.probed, pod.echoed, pod.connected = True, False, False
            self._sockets.send(address, self._round)  # an error counts as a miss
        if any(pod.attempt for pod in self._pods.values()):
            self._reset_timer.schedule(self._clock.now() + _RESET_AFTER_S)
        self._publish()

    def _connect(self, address: str, pod: _Pod) -> None:
        with suppress(OSError):  # EINPROGRESS; or there is no route, which counts as a miss
            pod.attempt = half_open_socket(address, self._namespace)
            pod.attempt.connect((address, pod.port))

    def _collect(self) -> None:
        self._read_echoes()
        for pod in self._pods.values():
            if pod.attempt is not None:
                with suppress(OSError):  # not connected
                    pod.attempt.getpeername()
                    pod.connected = True
                    pod.close()

    def _read_echoes(self) -> None:
        self._sockets.receive(self._on_echo)

    def _on_echo(self, _number: int, sender: str) -> None:
        if sender in self._pods:
            self._pods[sender].echoed = True

    def _publish(self) -> None:
        missed = {address: pod for address, pod in self._pods.items() if pod.misses >= MISSED_AFTER}
        results = PodResults(
            frozenset(address for address, pod in self._pods.items() if pod.reached),
            frozenset(missed),
            frozenset(address for address, pod in missed.items() if pod.misses >= PERSISTENT_AFTER),
            frozenset(address for address, pod in missed.items() if pod.ever_replied),
        )
        if results != self.results:
            self.results = results
            self.on_change()
