"""Finds out whether a port is free, and which program has it."""

import errno
import socket
from contextlib import suppress
from pathlib import Path

_LISTENING = {"tcp": "0A", "udp": "07"}


def is_taken(protocol: str, port: int, address: str, *, shared: bool) -> bool:
    """Return whether a server could not bind the `tcp` or `udp` port on `address`, or on all addresses if that is "".

    `shared` is for a UDP server that sets SO_REUSEADDR. The test does not listen, so it accepts no connection.
    """
    for family in (socket.AF_INET,) if address else (socket.AF_INET, socket.AF_INET6):
        try:
            with socket.socket(family, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM) as sock:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "tcp" or shared)
                sock.bind((address, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return True
    return False


def command_on(protocol: str, port: int) -> list[str]:
    """Return the command line of a process that listens on the port; empty for the kernel, or without permission."""
    sockets = set()
    for suffix in ("", "6"):
        with suppress(OSError), Path(f"/proc/thread-self/net/{protocol}{suffix}").open() as table:
            rows = (line.split() for line in table)
            listening = (row for row in rows if row[3] == _LISTENING[protocol] and row[1].endswith(f":{port:04X}"))
            sockets |= {f"socket:[{row[9]}]" for row in listening}
    for process in Path("/proc").glob("[0-9]*") if sockets else ():
        with suppress(OSError):  # it has ended, or is another user's
            if any(_target(descriptor) in sockets for descriptor in (process / "fd").iterdir()):
                return (process / "cmdline").read_text(errors="replace").rstrip("\0").split("\0")
    return []


def _target(descriptor: Path) -> str:
    with suppress(OSError):
        return str(descriptor.readlink())
    return ""
