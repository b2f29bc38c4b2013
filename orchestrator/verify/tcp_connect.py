"""Starts a TCP handshake every few milliseconds until stdin closes. A standalone, standard-library-only script.

Usage: `python -I -S tcp_connect.py ADDRESS PORT EVERY_MS`. Prints one line per attempt: its start time in seconds on
CLOCK_BOOTTIME, and the connect time in ms, or `-` if it did not connect within CONNECT_TIMEOUT_S. That timeout is below
the 1 s after which a lost SYN is retransmitted (RFC 6298).

The last ACK is delayed and a reset sent in its place, as in `dataplane.probe.connect`. The server's program therefore
never accepts these connections, and can neither log nor penalise them.
"""

import asyncio
import socket
import struct
import sys
import time

CONNECT_TIMEOUT_S = 0.9
MAX_ATTEMPTS = 200_000
ESTABLISHED, CLOSE_WAIT = 1, 8
STATE_OFFSET, RETRANS_OFFSET, INFO_BYTES = 0, 100, 104
"""`tcpi_state` and `tcpi_total_retrans` in the kernel's `tcp_info`."""


def tcp_state(client: socket.socket) -> tuple[bool, bool]:
    """Return (connected, retransmitted) from TCP_INFO, which is accurate even if this process stalled."""
    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, INFO_BYTES)
    return info[STATE_OFFSET] in (ESTABLISHED, CLOSE_WAIT), struct.unpack_from("I", info, RETRANS_OFFSET)[0] > 0


async def connect_once(family: int, sockaddr: tuple[object, ...]) -> None:
    """Attempt one connection to the socket address `sockaddr` and print the result."""
    started_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    with socket.socket(family) as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close() sends a reset
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        connected = True
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(client, sockaddr)
        except TimeoutError:
            connected, _ = tcp_state(client)
        except OSError:
            connected = False
        took_ms = (time.clock_gettime(time.CLOCK_BOOTTIME) - started_s) * 1000
        _, retransmitted = tcp_state(client)
    print(started_s, took_ms if connected and not retransmitted else "-", flush=True)


async def main(address: str, port: int, interval_s: float) -> None:
    """Start a TCP connection every `interval_s` until stdin closes, up to MAX_ATTEMPTS connections."""
    loop = asyncio.get_running_loop()
    family, *_, sockaddr = (await loop.getaddrinfo(address, port, type=socket.SOCK_STREAM))[0]
    stdin_closed = loop.run_in_executor(None, sys.stdin.read)
    due_s, attempts = loop.time(), set[asyncio.Task[None]]()
    for _ in range(MAX_ATTEMPTS):
        task = asyncio.create_task(connect_once(family, sockaddr))
        attempts.add(task)
        task.add_done_callback(attempts.discard)
        due_s = max(due_s + interval_s, loop.time())
        await asyncio.wait({stdin_closed}, timeout=due_s - loop.time())
        if stdin_closed.done():
            break
    await asyncio.gather(*attempts)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]) / 1000))
