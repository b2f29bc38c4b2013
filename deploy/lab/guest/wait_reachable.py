"""Probes UDP echo servers until each has replied, then prints the time (CLOCK_MONOTONIC, ns).

Run on the client as `python -I -S wait_reachable.py PORT TIMEOUT_S ADDRESS...`; standard library only. On a timeout it
prints the unreachable addresses and exits with 1.
"""

import selectors
import socket
import sys
import time
from contextlib import ExitStack

PROBE_INTERVAL_S = 0.01
FLOW_LIFETIME_S = 2.0
"""A flow that began while kube-proxy was writing its rules keeps its half-made NAT entry, so start a new one."""


def unanswered(addresses: list[str], port: int, end: float) -> list[str]:
    """Probe each address every 10 ms from a new socket until `end`, and return those that did not reply."""
    with selectors.DefaultSelector() as selector, ExitStack() as sockets:
        for address in addresses:
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            client = sockets.enter_context(socket.socket(family, socket.SOCK_DGRAM))
            client.setblocking(False)
            selector.register(client, selectors.EVENT_READ, address)
        while (pending := list(selector.get_map().values())) and time.monotonic() < end:
            for key in pending:
                try:
                    key.fileobj.sendto(b"?", (key.data, port))  # type: ignore[union-attr]
                except OSError:
                    continue  # refused, or no route yet: the next one may pass
            for key, _ in selector.select(PROBE_INTERVAL_S):
                try:
                    key.fileobj.recv(64)  # type: ignore[union-attr]
                except OSError:
                    continue
                selector.unregister(key.fileobj)
        return [key.data for key in pending]


def main() -> int:
    """Print the time at which all addresses had replied, or else those that have not."""
    port, end, addresses = int(sys.argv[1]), time.monotonic() + float(sys.argv[2]), sys.argv[3:]
    while addresses and time.monotonic() < end:
        addresses = unanswered(addresses, port, min(end, time.monotonic() + FLOW_LIFETIME_S))
    print(" ".join(addresses) or time.monotonic_ns())
    return 1 if addresses else 0


if __name__ == "__main__":
    sys.exit(main())
