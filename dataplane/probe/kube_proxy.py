"""Finds out from the kernel whether kube-proxy has programmed Services.

Its rules outlive the process and vanish with a reboot, exactly like the Services. Its health endpoint does not: it is
gone while kube-proxy restarts, and its address is configurable.
"""

import ctypes
import errno
import socket
import struct
from contextlib import closing
from pathlib import Path

from dataplane.errors import KernelRefused
from dataplane.host.namespace import entered
from dataplane.model import KernelState
from dataplane.rtnetlink.query import Queries

IPVS_DEVICE = "kube-ipvs0"
"""In IPVS mode, kube-proxy puts each Service's address on this interface after creating its virtual server."""
_IPTABLES_CHAIN = b"KUBE-NODEPORTS\0"
"""A chain of the nat table that is committed together with the Services' rules. KUBE-SERVICES is created earlier."""
_CHAINS = ((b"kube-proxy\0", b"services\0"), (b"nat\0", _IPTABLES_CHAIN))
"""(table, chain) in nftables mode, and in iptables mode with iptables-nft."""

_NETLINK_NETFILTER, _GETCHAIN, _CHAIN_TABLE, _CHAIN_NAME = 12, 10 << 8 | 4, 1, 3
_LEGACY = {
    socket.AF_INET: (socket.IPPROTO_IP, "ip_tables_names"),
    socket.AF_INET6: (socket.IPPROTO_IPV6, "ip6_tables_names"),
}
_GET_INFO, _GET_ENTRIES = 64, 65
_INFO, _ENTRIES = struct.Struct("32s12II"), struct.Struct("32sI0Q")
"""`ipt_getinfo` and the head of `ipt_get_entries` (linux/netfilter_ipv4/ip_tables.h). Both end with the table size."""


class KubeProxy:
    """Looks for kube-proxy's rules in nftables, iptables and IPVS mode, without listing them."""

    def __init__(self, namespace: str | None = None) -> None:
        self._namespace = namespace
        self._legacy_bytes: dict[int, int] = {}
        """The size of the iptables-legacy nat table when the chain was last found in it, by address family."""

    def synced(self, actual: KernelState) -> bool:
        """Return whether Services of either address family are programmed. Blocks; raises KernelRefused."""
        if any(address.device == IPVS_DEVICE for address in actual.addresses):
            return True
        with closing(Queries(_NETLINK_NETFILTER, self._namespace)) as queries:
            if any(_has_chain(queries, family, *chain) for family in _LEGACY for chain in _CHAINS):
                return True
        try:
            return any(map(self._in_legacy_table, _LEGACY))
        except OSError as error:
            raise KernelRefused(error.errno or 0, "read the nat table of iptables-legacy") from error

    def _in_legacy_table(self, family: socket.AddressFamily) -> bool:
        level, names = _LEGACY[family]
        with entered(self._namespace):
            loaded = Path("/proc/thread-self/net", names)
            if not loaded.exists() or "nat" not in loaded.read_text().split():
                return False  # asking for the table would create it
            sock = socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW)
        with sock:
            size = _INFO.unpack(_get_option(sock, level, _GET_INFO, _INFO.pack(b"nat", *[0] * 13)))[-1]
            # The table can only be read whole, which may be megabytes. Losing the rules would make it smaller.
            if size < self._legacy_bytes.get(family, size + 1):
                entries = _get_option(sock, level, _GET_ENTRIES, _ENTRIES.pack(b"nat", size) + bytes(size))
                if _IPTABLES_CHAIN not in entries:
                    self._legacy_bytes.pop(family, None)
                    return False
                self._legacy_bytes[family] = size
        return True


def _has_chain(queries: Queries, family: int, table: bytes, chain: bytes) -> bool:
    try:
        queries.ask(_GETCHAIN, bytes((family, 0, 0, 0)), {_CHAIN_TABLE: table, _CHAIN_NAME: chain})
    except KernelRefused as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


def _get_option(sock: socket.socket, level: int, option: int, request: bytes) -> bytes:
    """Call getsockopt(2) with a filled buffer, which the socket module cannot do. Raises OSError."""
    buffer, length = ctypes.create_string_buffer(request, len(request)), ctypes.c_uint32(len(request))
    if ctypes.CDLL(None, use_errno=True).getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(length)):
        raise OSError(ctypes.get_errno(), "getsockopt")
    return buffer.raw
