"""Released names of `dataplane` that bgplb itself no longer uses."""

import socket
from collections.abc import Iterable
from typing import Protocol

from dataplane.diff import Op
from dataplane.errors import KernelRefused
from dataplane.host.capabilities import Capability, raised
from dataplane.model import KernelState
from dataplane.neighbours import send_announcement

RCVBUF_BYTES = 1 << 26

SMALL_BYTES = 16
"""Payload of an ordinary echo request: the token and the number."""


class Kernel(Protocol):
    """The part of `LinuxKernel` that reconciliation needs."""

    async def read(self, tables: Iterable[int], sysctls: Iterable[str] = ()) -> KernelState: ...

    async def apply(self, ops: Iterable[Op]) -> None: ...


def tell(interface: str, address: str) -> None:
    """Send one gratuitous ARP or unsolicited NA for `address` on `interface`. Raises KernelRefused."""
    try:
        with raised(Capability.NET_RAW), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as link:
            link.bind((interface, 0))
            send_announcement(link, address)
    except OSError as error:
        raise KernelRefused(error.errno or 0, f"announce {address} on {interface}") from error
