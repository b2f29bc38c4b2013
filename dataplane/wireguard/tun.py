"""Opens a tun interface for wireguard-go in a way that lets another wireguard-go take it over."""

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from dataplane.errors import KernelRefused
from dataplane.host.namespace import in_namespace

_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_MULTI_QUEUE, _IFF_NO_PI, _IFF_VNET_HDR = 0x1, 0x100, 0x1000, 0x4000


@contextmanager
def tun_queue(name: str, namespace: str | None) -> Iterator[int]:
    """Yield a descriptor of a new queue of the interface, which is created if necessary. Raises KernelRefused.

    The interface, with its addresses and routes, lasts as long as any queue. Its packets have the framing of the
    wireguard-go that bgplb ships.
    """
    flags = _IFF_TUN | _IFF_MULTI_QUEUE | _IFF_NO_PI | _IFF_VNET_HDR
    with ExitStack() as stack:
        try:
            with in_namespace(namespace):
                descriptor = os.open("/dev/net/tun", os.O_RDWR)
            stack.callback(os.close, descriptor)
            fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), flags))
        except OSError as error:
            raise KernelRefused(error.errno or 0, f"open the tun interface {name}") from error
        yield descriptor
