"""Resolves host names, and tells a name that does not exist from a failure of DNS.

Neither the kernel nor wireguard-go accepts a name as a WireGuard endpoint.
"""

import asyncio
import ctypes
import errno
import socket
import threading
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import ip_address

from dataplane.errors import KernelRefused, KernelTimeout
from dataplane.wireguard.port import PeerUpdate
from fsm.ports import Clock

REFRESH_S = 30.0
"""Interval between lookups of a name whose tunnel works. getaddrinfo does not expose the record's TTL."""
RETRY_S = 1.0
"""Interval between lookups while the tunnel is silent or the last lookup failed."""
OVERDUE_S = 5.0
"""A lookup that takes longer is reported. Its answer is still used when it comes."""


def host_of(endpoint: str) -> str:
    """The host of `HOST:PORT`, without brackets."""
    return endpoint.rpartition(":")[0].strip("[]")


@lru_cache(maxsize=256)
def host_name(endpoint: str | None) -> str | None:
    """The host of `HOST:PORT` if it is a name, None if it is an IP address."""
    if endpoint is None:
        return None
    host = host_of(endpoint)
    try:
        ip_address(host)
    except ValueError:
        return host
    return None


def without_name(update: PeerUpdate) -> PeerUpdate:
    """Return the peer update with its endpoint removed if that is a host name, so that it never waits for DNS."""
    return update if host_name(update.endpoint) is None else replace(update, endpoint=None)


def _start_lookup(endpoint: str, family: int = socket.AF_UNSPEC) -> Future[tuple[str, ...]]:
    """Resolve `NAME:PORT` to numeric endpoints, in the system's order of preference.

    getaddrinfo cannot be cancelled. In a shared thread pool a dead DNS server would delay other names, writes to disk
    and the process's exit, so each lookup has its own daemon thread.
    """
    result: Future[tuple[str, ...]] = Future()
    result.set_running_or_notify_cancel()
    host, _, port = endpoint.rpartition(":")

    def look_up() -> None:
        try:
            with unmasked_dns_failure():
                records = socket.getaddrinfo(host, int(port), family=family, type=socket.SOCK_DGRAM)
        except (OSError, ValueError) as error:
            result.set_exception(error)
        else:
            addresses = dict.fromkeys(str(record[4][0]) for record in records)
            result.set_result(tuple(f"[{each}]:{port}" if ":" in each else f"{each}:{port}" for each in addresses))

    threading.Thread(target=look_up, name=f"resolve {host}", daemon=True).start()
    return result


async def addresses_of(host: str, version: int = 0) -> list[str]:
    """Resolve a host name or an address, in a way that can be cancelled. Raises OSError.

    With `version`, only addresses of that IP version are asked for.
    """
    family = {4: socket.AF_INET, 6: socket.AF_INET6}.get(version, socket.AF_UNSPEC)
    return [host_of(each) for each in await asyncio.wrap_future(_start_lookup(f"{host}:0", family))]


async def resolved(update: PeerUpdate, deadline_s: float) -> PeerUpdate:
    """Return the peer update with its endpoint's host name, if any, replaced by the first address it resolves to.

    Raises KernelRefused if the lookup fails, and KernelTimeout after `deadline_s`.
    """
    host = host_name(update.endpoint)
    if update.endpoint is None or host is None:
        return update
    try:
        async with asyncio.timeout(deadline_s):
            addresses = await asyncio.wrap_future(_start_lookup(update.endpoint))
    except TimeoutError as error:
        raise KernelTimeout(f"resolving {host}", deadline_s) from error
    except (OSError, ValueError) as error:
        raise KernelRefused(errno.EINVAL, f"endpoint {update.endpoint}", f"can't be resolved: {error}") from error
    return replace(update, endpoint=addresses[0])


@dataclass(slots=True)
class _Entry:
    lookup: Future[tuple[str, ...]] | None
    started_s: float
    addresses: tuple[str, ...] = ()
    error: str = ""


class Resolver:
    """A non-blocking DNS cache for WireGuard endpoints.

    Polling it starts background lookups, at most one at a time per endpoint, and collects their results.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._entries: dict[str, _Entry] = {}

    def poll(self, endpoint: str, urgent: bool) -> tuple[str, ...]:
        """Return the cached `ADDRESS:PORT` values for `NAME:PORT`, and start a DNS lookup if one is due.

        The result is empty until a lookup has succeeded. `urgent` shortens the refresh interval.
        """
        now = self._clock.now()
        if endpoint not in self._entries:
            self._entries[endpoint] = _Entry(_start_lookup(endpoint), now)
        entry = self._entries[endpoint]
        if entry.lookup is None:
            if now - entry.started_s >= (RETRY_S if urgent or entry.error else REFRESH_S):
                entry.lookup, entry.started_s = _start_lookup(endpoint), now
        elif entry.lookup.done():
            error = entry.lookup.exception()
            entry.error = "" if error is None else getattr(error, "strerror", None) or str(error)
            # Round-robin DNS shuffles its answer; callers need a stable order to try each address in turn.
            if error is None and set(entry.lookup.result()) != set(entry.addresses):
                entry.addresses = entry.lookup.result()
            entry.lookup = None
        elif now - entry.started_s >= OVERDUE_S and not entry.error:
            entry.error = f"no answer within {OVERDUE_S:g} s"
        return entry.addresses

    def known_addresses(self) -> set[str]:
        """Return the cached addresses of all names."""
        return {host_of(each) for entry in self._entries.values() for each in entry.addresses}

    def retain(self, endpoints: Collection[str | None]) -> None:
        """Drop the cached DNS results of every endpoint that is not in `endpoints`."""
        self._entries = {endpoint: entry for endpoint, entry in self._entries.items() if endpoint in endpoints}

    def problems(self) -> dict[str, str]:
        """Return an error message for each host name that currently fails to resolve, keyed by that name."""
        return {
            str(host_name(endpoint)): f"cannot be resolved ({entry.error}): check the name and this gateway's DNS"
            for endpoint, entry in self._entries.items()
            if entry.error
        }


_TRY_AGAIN = 2
"""The `h_errno` for a timeout, a closed port, SERVFAIL and REFUSED (netdb.h)."""


class _ResolverState(ctypes.Structure):
    """The start of `struct __res_state` in resolv.h. Each thread has its own, and the layout is part of the ABI."""

    _fields_ = (
        ("retrans", ctypes.c_int),
        ("retry", ctypes.c_int),
        ("options", ctypes.c_ulong),
        ("nscount", ctypes.c_int),
        ("nsaddr_list", ctypes.c_uint32 * 4 * 3),
        ("id", ctypes.c_ushort),
        ("dnsrch", ctypes.c_void_p * 7),
        ("defdname", ctypes.c_char * 256),
        ("pfcode", ctypes.c_ulong),
        ("bit_fields", ctypes.c_uint),
        ("sort_list", ctypes.c_uint32 * 2 * 10),
        ("hooks", ctypes.c_void_p * 2),
        ("res_h_errno", ctypes.c_int),
    )


_resolver_state = ctypes.CDLL(None)["__res_state"]
_resolver_state.restype = ctypes.POINTER(_ResolverState)


def is_not_found(error: Exception) -> bool:
    """Return whether a lookup failed because the name has no such address, and not because DNS did."""
    absent = socket.EAI_NONAME, socket.EAI_NODATA, socket.EAI_ADDRFAMILY
    return isinstance(error, socket.gaierror) and error.errno in absent


@contextmanager
def unmasked_dns_failure() -> Iterator[None]:
    """Make a `getaddrinfo` in this thread raise EAI_AGAIN if it found nothing after DNS had failed.

    glibc reports only the last source's error. With `hosts: files dns myhostname` in nsswitch.conf, as on RHEL, that is
    "not found" during any outage. The resolver's own state keeps what DNS said, and is untouched if it was not asked.
    """
    state = _resolver_state().contents
    state.res_h_errno = 0
    try:
        yield
    except socket.gaierror as error:
        if is_not_found(error) and state.res_h_errno == _TRY_AGAIN:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution") from None
        raise
