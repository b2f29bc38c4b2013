"""Probes UDP echo servers until each has replied, then prints the time (CLOCK_MONOTONIC, ns).

Run on the client as `python -I -S wait_reachable.py PORT TIMEOUT_S ADDRESS...`; standard library only. On a timeout it
prints the unreachable addresses and exits with 1.
"""

import selectors
import socket
import sys
import time

EVERY_S = 0.01


def main() -> int:
    """Probe each address every 10 ms from a separate socket."""
    port, end = int(sys.argv[1]), time.monotonic() + float(sys.argv[2])
    with selectors.DefaultSelector() as selector:
        for address in sys.argv[3:]:
            client = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
            client.setblocking(False)
            selector.register(client, selectors.EVENT_READ, address)
        while pending := list(selector.get_map().values()):
            if time.monotonic() > end:
                print(*(key.data for key in pending))
                return 1
            for key in pending:
                try:
                    key.fileobj.sendto(b"?", (key.data, port))  # type: ignore[union-attr]
                except OSError:
                    continue  # refused, or no route yet: the next one may pass
            for key, _ in selector.select(EVERY_S):
                try:
                    key.fileobj.recv(64)  # type: ignore[union-attr]
                except OSError:
                    continue
                selector.unregister(key.fileobj)
    print(time.monotonic_ns())
    return 0


if __name__ == "__main__":
    sys.exit(main())
