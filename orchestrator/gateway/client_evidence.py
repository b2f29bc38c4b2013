"""Tells what a service's clients get. Their answers outrank a check that cannot reach it."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from ipaddress import ip_address
from math import inf
from typing import NamedTuple

from dataplane.conntrack import query, wire
from dataplane.errors import DataplaneError
from dataplane.nft import clients, path_table
from dataplane.nft.clients import Activities, Activity
from dataplane.nft.path_table import TABLE, ClosedPorts
from dataplane.probe.responder import ProbeNamespace
from dataplane.probe.service import CheckResult, Reach
from fsm.ports import Clock
from fsm.records.forwarding import EVERY_PORT, Forward, format_ports

CACHE_S = 1.0
"""All checks share one reading of the kernel for this long."""
REPLY_S = 0.5
"""A request this soon after an answer belongs to the same exchange, and needs no answer of its own."""
RECENT_S = 30.0
_WATCH_S = 10.0
"""Longer than the pause between two rounds of a check, or of the forwarding checks."""
_ACKNOWLEDGED_S = 2.0
"""A client's packet this soon after data only acknowledges it."""
_MAX_WAIT_S = 60.0
_CHECK_SOURCES = frozenset(ip_address(ProbeNamespace().with_ipv6().inside_address(v)).packed for v in (4, 6))


class Unanswered(NamedTuple):
    """The connections to a port that have got no data, by their source address and port."""

    clients: frozenset[tuple[bytes, bytes]] = frozenset()
    may_be_selective: bool = True
    """The server holds a connection or sees its clients' addresses, so it may refuse some and serve others."""


async def read_activity(namespace: str | None = None) -> Activities:
    """Return what the kernel has recorded; nothing while a firewall reload has removed the table."""
    try:
        return await asyncio.to_thread(clients.read, TABLE, namespace)
    except DataplaneError, OSError:
        return {}


async def read_waiting(address: str, port: int, silent_s: float, namespace: str | None = None) -> Unanswered:
    """Return the clients that have connected to a TCP port, or closed, in the `silent_s` since it last sent data."""

    def read() -> Unanswered:
        flows = [x for x in query.tcp_connections(address, port, namespace) if x.source not in _CHECK_SOURCES]
        within_s = min(silent_s - _ACKNOWLEDGED_S, _MAX_WAIT_S)
        recent = *query.active(flows, within_s, namespace), *query.closing_lately(flows, within_s, namespace)
        is_selective = any(x.state == wire.ESTABLISHED or x.answered == x.source for x in flows)
        return Unanswered(frozenset((x.source, x.source_port) for x in recent), is_selective)

    try:
        return await asyncio.to_thread(read)
    except DataplaneError, OSError:
        return Unanswered()


class ClientEvidence:
    """Answers for any port of a pool address, whatever delivers its traffic. It reads the kernel only when asked."""

    def __init__(
        self,
        clock: Clock,
        read: Callable[[], Awaitable[Activities]] = read_activity,
        waiting: Callable[[str, int, float], Awaitable[Unanswered]] = read_waiting,
    ) -> None:
        self._clock, self._read, self._waiting, self._lock = clock, read, waiting, asyncio.Lock()
        self._activities: Activities = {}
        self._read_s = self._watch_until_s = -inf

    def watch(self) -> None:
        """Announce that `is_serving` may be asked, so that the kernel starts to record requests.

        It always records answers. Until it records requests, a service can therefore only look better than it is.
        """
        self._watch_until_s = self._clock.now() + _WATCH_S

    def is_watching(self) -> bool:
        return self._clock.now() < self._watch_until_s

    async def is_serving(
        self, address: str, protocol: str, ports: range, since_s: float, *, with_data: bool = False
    ) -> bool:
        """Return whether one of `ports` has answered a client after `since_s`, and has left none unanswered since.

        Old TCP connections do not count, because they outlive the listener. With `with_data`, a handshake alone is not
        enough either, because the kernel also completes it for a program that hangs.
        """
        for each in await self._of(address, protocol, ports):
            age_s = max(each.answered_s, each.sent_data_s) if with_data else each.answered_s
            if self._read_s - age_s > since_s and age_s <= each.requested_s + REPLY_S:
                return True
        return False

    async def has_replied(self, address: str, ports: range) -> bool:
        """Return whether one of these UDP ports has sent a client a datagram within RECENT_S."""
        return any(each.answered_s < RECENT_S for each in await self._of(address, "udp", ports))

    async def of_tcp(self, address: str, cache_s: float = CACHE_S) -> tuple[float, Mapping[int, Activity]]:
        """Return the time of a reading that is at most `cache_s` old, and the activity of each TCP port in it."""
        await self._refresh(cache_s)
        return self._read_s, self._activities.get((address, "tcp"), {})

    async def waiting(self, address: str, port: int, silent_s: float) -> Unanswered:
        """See `read_waiting`. The kernel walks its whole conntrack table for this."""
        return await self._waiting(address, port, silent_s)

    async def _of(self, address: str, protocol: str, ports: range) -> list[Activity]:
        await self._refresh(CACHE_S)
        return [each for port, each in self._activities.get((address, protocol), {}).items() if port in ports]

    async def _refresh(self, cache_s: float) -> None:
        async with self._lock:
            if (now := self._clock.now()) - self._read_s >= cache_s:
                self._activities, self._read_s = await self._read(), now


POLL_S = 0.25
QUIET_S = 2.0
"""A host that has sent clients no error for this long had one left for the check."""


async def read_closed_ports(namespace: str | None = None) -> ClosedPorts:
    """Return nothing while a firewall reload has removed the table."""
    try:
        return await asyncio.to_thread(path_table.closed_ports, namespace)
    except DataplaneError, OSError:
        return {}


class ClientErrors:
    """Finds the closed UDP ports that a check misses because clients get all of their host's ICMP errors.

    All checks of a gateway share its readings of the kernel.

    Linux sends one address about one error a second, and masqueraded clients share their address with the checks.
    """

    def __init__(self, clock: Clock, read: Callable[[], Awaitable[ClosedPorts]] = read_closed_ports) -> None:
        self._clock, self._read, self._lock = clock, read, asyncio.Lock()
        self._closed: ClosedPorts = {}
        self._read_s = -inf

    async def failure(self, forward: Forward, sent_s: float) -> CheckResult | None:
        """Return a failure if a checked port refuses a client after `sent_s`, when a check sent its datagram.

        An older error only makes this wait for the next, because a service that has restarted must pass at once.
        """
        checked = forward.ports if forward.check == EVERY_PORT else forward.ports[:1]
        shift = forward.to_port - forward.port
        while True:
            times = await self._error_times(forward.to)
            own = [(at_s, port) for port, at_s in times.items() if port - shift in checked]
            if closed := [port for at_s, port in own if at_s > sent_s]:
                port = min(closed)
                error = f"{format_ports(forward.to, port, port)}/udp: port unreachable"
                return CheckResult(error, reach=Reach.REJECTED, port=port - shift)
            if not own or self._read_s - max(times.values()) >= QUIET_S:
                return None
            await self._clock.sleep(POLL_S)

    async def _error_times(self, host: str) -> dict[int, float]:
        async with self._lock:
            if (now := self._clock.now()) - self._read_s >= POLL_S:
                self._closed, self._read_s = await self._read(), now
        return {port: self._read_s - age_s for port, age_s in self._closed.get(host, {}).items()}
