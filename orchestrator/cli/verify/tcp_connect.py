"""Starts a TCP handshake every few milliseconds until stdin closes. A standalone, standard-library-only script.

Usage: `python -I -S tcp_connect.py ADDRESS PORT EVERY_MS`. Prints one line per attempt: its start time in seconds on
CLOCK_BOOTTIME, and the connect time in ms, or `-` if it did not connect within PATIENCE_S. That timeout is below the
1 s after which a lost SYN is retransmitted (RFC 6298).

The last ACK is delayed and a reset sent in its place, as in `dataplane.probe.connect`. The server's program therefore
never accepts these connections, and can neither log nor penalise them.
"""

import asyncio
import socket
import struct
import sys
import time

PATIENCE_S = 0.9
MOST = 200_000
ESTABLISHED, CLOSE_WAIT = 1, 8
STATE_AT, SENT_AGAIN_AT, INFO_BYTES = 0, 100, 104
"""`tcpi_state` and `tcpi_total_retrans` in the kernel's `tcp_info`."""


def known(client: socket.socket) -> tuple[bool, bool]:
    """Return (connected, retransmitted) from TCP_INFO, which is accurate even if this process stalled."""
    info = client.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, INFO_BYTES)
    return info[STATE_AT] in (ESTABLISHED, CLOSE_WAIT), struct.unpack_from("I", info, SENT_AGAIN_AT)[0] > 0


async def knock(family: int, place: tuple[object, ...]) -> None:
    """Attempt one connection to the socket address `place` and print the result."""
    began_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    with socket.socket(family) as client:
        client.setblocking(False)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # close() sends a reset
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        connected = True
        try:
            async with asyncio.timeout(PATIENCE_S):
                await asyncio.get_running_loop().sock_connect(client, place)
        except TimeoutError:
            connected, _ = known(client)
        except OSError:
            connected = False
        took_ms = (time.clock_gettime(time.CLOCK_BOOTTIME) - began_s) * 1000
        _, retransmitted = known(client)
    print(began_s, took_ms if connected and not retransmitted else "-", flush=True)


async def main(address: str, port: int, every_s: float) -> None:
    """Start a TCP connection to `address` and `port` every `every_s` until stdin closes, up to MOST connections."""
    loop = asyncio.get_running_loop()
    family, *_, place = (await loop.getaddrinfo(address, port, type=socket.SOCK_STREAM))[0]
    ended = loop.run_in_executor(None, sys.stdin.read)
    due_s, attempts = loop.time(), set[asyncio.Task[None]]()
    for _ in range(MOST):
        task = asyncio.create_task(knock(family, place))
        attempts.add(task)
        task.add_done_callback(attempts.discard)
        due_s = max(due_s + every_s, loop.time())
        await asyncio.wait({ended}, timeout=due_s - loop.time())
        if ended.done():
            break
    await asyncio.gather(*attempts)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]) / 1000))
