"""Keeps a connection to a service open during a planned move, and tests it afterwards without sending any data."""

import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dataplane.host.namespace import in_namespace

CONNECT_TIMEOUT_S = 4.0
PROBE_INTERVAL_S, PROBES = 1, 3
"""The kernel's keepalive probes fail the connection after so many without an answer."""
POLL_S, MAX_POLLS = 0.2, 25
RECENT_MS = 1000
LAST_ACK_OFFSET, INFO_BYTES = 56, 60
"""`tcpi_last_ack_recv` in the kernel's `tcp_info`: the time since the last ACK, in ms."""


@contextmanager
def open_connection(address: str, port: int, namespace: str | None) -> Iterator[Callable[[], str]]:
    """Connect, and yield a function that returns why the connection is broken, or "". Raises OSError.

    Call that only after the connection has been idle for two seconds.
    """
    with in_namespace(namespace):
        sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    with sock:
        sock.settimeout(CONNECT_TIMEOUT_S)
        sock.connect((address, port))
        yield lambda: _failure(sock)


def _failure(sock: socket.socket) -> str:
    """A host that does not know the connection answers a keepalive probe with a reset, or not at all.

    If the service sends something or closes an idle connection, that has come the whole way too.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_INTERVAL_S)
    sock.settimeout(POLL_S)
    for _ in range(MAX_POLLS):
        try:
            sock.recv(4096)
        except ConnectionResetError:
            return "was reset"
        except OSError as error:
            if error.errno is not None:  # the kernel has given up; otherwise only POLL_S has passed
                break
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, INFO_BYTES)
            if struct.unpack_from("I", info, LAST_ACK_OFFSET)[0] < RECENT_MS:
                return ""
        else:
            return ""
    return "gets no answer"
