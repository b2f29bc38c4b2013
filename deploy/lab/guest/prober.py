"""Sends numbered UDP probes on a fixed schedule and timestamps the replies; standard library only.

Run on the client as `python -I -S prober.py PORT INTERVAL_US COUNT OUT ADDRESS...`; COUNT 0 means until SIGTERM. Each
probe goes to every address under one timestamp. Timestamps are CLOCK_MONOTONIC in ns, which all lab hosts share. The
environment variable PATH_DELAY_S extends the wait for the last replies, and SOURCE sets the source address.

`OUT.start` (text) holds the time at which probe 0 is due, and is written before it is sent. `OUT.sent` holds the send
times by sequence number, and `OUT.answers` holds (address index, sequence number, arrival time) triples, both as native
64-bit integers.

Sender and receiver are separate processes, so the GIL cannot delay a timestamp.
"""

import array
import contextlib
import gc
import os
import secrets
import signal
import socket
import struct
import sys
import time
from pathlib import Path

LEAD_NS = 50_000_000
GRACE_S = 0.5
IP_FREEBIND = 15
SO_RCVBUFFORCE = 33  # socket(7); lets root exceed rmem_max
RCVBUF_BYTES = 1 << 22
"""Receive buffer for several seconds of replies, in case the receiver stalls."""
PAYLOAD = struct.Struct("!QQ")


class Stop(Exception):
    """Raised on SIGTERM to end the loop that receives probe replies."""


def stop(number: int, frame: object) -> None:
    """Handle SIGTERM by raising Stop, which ends the loop that receives probe replies."""
    raise Stop


def write_atomic(path: str, data: bytes) -> None:
    """Write a file atomically."""
    Path(path + ".new").write_bytes(data)
    Path(path + ".new").replace(path)


def receive(connection: socket.socket, nonce: int, addresses: int, parent: int, out: str) -> None:
    """Timestamp replies until SIGTERM or the sender's exit, then save them to the file `out` + ".answers"."""
    replies = array.array("q")
    append, unpack, now, read = replies.append, PAYLOAD.unpack, time.monotonic_ns, connection.recv
    connection.settimeout(1.0)
    signal.signal(signal.SIGTERM, stop)
    try:
        while os.getppid() == parent:
            try:
                data = read(64)
            except TimeoutError:
                continue
            stamp_ns = now()
            if len(data) == PAYLOAD.size:
                number, run = unpack(data)
                if 0 <= run - nonce < addresses:
                    append(run - nonce)
                    append(number)
                    append(stamp_ns)
    except Stop:
        pass
    write_atomic(out + ".answers", replies.tobytes()[: len(replies) // 3 * 24])


def send(
    connection: socket.socket, targets: list[tuple[str, int]], nonce: int, interval_ns: int, count: int, out: str
) -> None:
    """Send probe i at start + i x interval, overdue ones immediately, until `count` or SIGTERM."""
    stamps = array.array("q")
    numbered = [(nonce + index, target) for index, target in enumerate(targets)]
    append, pack, now, sleep, put = stamps.append, PAYLOAD.pack, time.monotonic_ns, time.sleep, connection.sendto
    # Use a flag: an exception between timestamp and send would make that probe look lost.
    stopping: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, frame: stopping.append(number))
    start_ns = now() + LEAD_NS
    write_atomic(out + ".start", str(start_ns).encode())
    number = 0
    while not stopping and (number < count or count == 0):
        wait_ns = start_ns + number * interval_ns - now()
        if wait_ns > 0:
            sleep(wait_ns / 1e9)
        append(now())
        for run, target in numbered:
            with contextlib.suppress(OSError):  # no route at the moment; the probe counts as lost
                put(pack(number, run), target)
        number += 1
    time.sleep(GRACE_S + float(os.environ.get("PATH_DELAY_S", "0")))
    write_atomic(out + ".sent", stamps.tobytes())


def main() -> None:
    """Fork the reply receiver, send the probes, then stop the receiver and wait until it has saved the replies."""
    port, interval_us, count, out, *addresses = sys.argv[1:]
    targets = [(address if ":" in address else f"::ffff:{address}", int(port)) for address in addresses]
    gc.disable()
    nonce = secrets.randbits(62)
    # One socket serves both families through IPv4-mapped addresses (RFC 4291 section 2.5.5.2).
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as connection:
        connection.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        connection.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RCVBUF_BYTES)
        connection.setsockopt(socket.SOL_IP, IP_FREEBIND, 1)
        source = os.environ.get("SOURCE", "::")
        connection.bind((source if ":" in source else f"::ffff:{source}", 0))
        parent = os.getpid()
        receiver = os.fork()
        if receiver == 0:
            receive(connection, nonce, len(targets), parent, out)
            return
        send(connection, targets, nonce, int(interval_us) * 1000, int(count), out)
        os.kill(receiver, signal.SIGTERM)
        os.waitpid(receiver, 0)


if __name__ == "__main__":
    main()
