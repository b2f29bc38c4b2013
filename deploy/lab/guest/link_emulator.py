"""Emulates one uplink between pairs of tap devices: rate limit, tail-drop queue, delay and jitter.

Run in the fabric as `python -I -S link_emulator.py RTT_MS JITTER_PERCENT RATE_MBIT QUEUE_MS INNER OUTER...`; standard
library only. All pairs share one queue in each direction, so tunnel and etcd traffic compete. netem is missing from
some kernels, and VDE's wirefilter serves only one pair.
"""

import fcntl
import gc
import os
import random
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000  # linux/if_tun.h
ARP, IPV6, ICMPV6, NEIGHBOR_DISCOVERY = b"\x08\x06", b"\x86\xdd", b"\x3a", (b"\x87", b"\x88")
JITTER_STEP_S = 0.01


class Direction:
    """Timing of one direction of the link. Times are in seconds; a rate of 0 is unlimited."""

    def __init__(self, delay_s: float, jitter_s: float, bits_per_s: float, queue_s: float) -> None:
        self.delay_s, self.jitter_s, self.bits_per_s, self.queue_s = delay_s, jitter_s, bits_per_s, queue_s
        self.busy_until = 0.0
        self.step, self.offsets = 0, (0.0, 0.0)

    def arrival(self, now: float, size: int) -> float | None:
        """Time at which a frame of `size` bytes reaches the far end; None if the queue has no room for it."""
        sent = now
        if self.bits_per_s:
            sent = max(now, self.busy_until) + 8 * size / self.bits_per_s
            if sent - now > self.queue_s:
                return None
            self.busy_until = sent
        return sent + self.delay_s + self.jitter(sent)

    def jitter(self, at: float) -> float:
        """Return the delay's deviation at time `at`, interpolated between random values so that frames stay in order.

        An independent value for each frame would reorder frames or, with the order enforced, raise the mean under load.
        """
        step, fraction = divmod(at / max(JITTER_STEP_S, 2 * self.jitter_s), 1)
        for _ in range(min(2, int(step) - self.step)):
            self.offsets = (self.offsets[1], random.uniform(-self.jitter_s, self.jitter_s))  # noqa: S311 no secret
        self.step = int(step)
        return self.offsets[0] + fraction * (self.offsets[1] - self.offsets[0])


def is_neighbour_discovery(frame: bytes) -> bool:
    """Whether a frame is ARP or neighbour discovery, which on a real path the next router answers without delay."""
    kind = frame[12:14]
    return kind == ARP or (kind == IPV6 and frame[20:21] == ICMPV6 and frame[54:55] in NEIGHBOR_DISCOVERY)


def attach(name: str) -> int:
    """Open a tap device."""
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return tap


def main() -> None:
    """Forward frames until killed."""
    rtt_ms, jitter_percent, rate_mbit, queue_ms = map(float, sys.argv[1:5])
    taps = [attach(name) for name in sys.argv[5:]]
    delay_s = rtt_ms / 2000
    directions = [Direction(delay_s, delay_s * jitter_percent / 100, rate_mbit * 1e6, queue_ms / 1000) for _ in (0, 1)]
    in_flight: list[deque[tuple[float, int, bytes]]] = [deque(), deque()]
    paths = {tap: (directions[n % 2], in_flight[n % 2], taps[n ^ 1]) for n, tap in enumerate(taps)}
    gc.disable()
    with suppress(OSError):  # without real-time priority the service's nice value has to do
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    while True:
        due = [frames[0][0] for frames in in_flight if frames]
        readable = select.select(taps, (), (), max(0.0, min(due) - time.monotonic()) if due else None)[0]
        now = time.monotonic()
        for tap in readable:
            direction, frames, peer = paths[tap]
            frame = os.read(tap, 65536)
            if is_neighbour_discovery(frame):
                os.write(peer, frame)
            elif (arrival := direction.arrival(now, len(frame))) is not None:
                frames.append((arrival, peer, frame))
        for frames in in_flight:
            while frames and frames[0][0] <= now:
                os.write(*frames.popleft()[1:])


if __name__ == "__main__":
    main()
