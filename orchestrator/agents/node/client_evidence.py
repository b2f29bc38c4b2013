"""Decides whether a service is answering its clients, which outranks a check that cannot reach it."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

from dataplane.errors import DataplaneError
from dataplane.nft import clients
from dataplane.nft.clients import Activities, Activity
from dataplane.nft.handshakes import TABLE
from fsm.ports import Clock

CACHE_S = 1.0
"""All checks share one reading of the kernel for this long."""
REPLY_S = 0.5
"""A request this soon after an answer belongs to the same exchange, and needs no answer of its own."""
RECENT_S = 30.0
_WATCH_S = 10.0
"""Longer than the pause between two rounds of a check, or of the forwarding checks."""


async def read_activity(namespace: str | None = None) -> Activities:
    """Return what the kernel has recorded; nothing while a firewall reload has removed the table."""
    try:
        return await asyncio.to_thread(clients.read, TABLE, namespace)
    except (DataplaneError, OSError):
        return {}


class ClientEvidence:
    """Answers for any port of a pool address, whatever delivers its traffic. It reads the kernel only when asked."""

    def __init__(self, clock: Clock, read: Callable[[], Awaitable[Activities]] = read_activity) -> None:
        self._clock, self._read, self._lock = clock, read, asyncio.Lock()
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

    async def _of(self, address: str, protocol: str, ports: range) -> list[Activity]:
        async with self._lock:
            if (now := self._clock.now()) - self._read_s >= CACHE_S:
                self._activities, self._read_s = await self._read(), now
        return [each for port, each in self._activities.get((address, protocol), {}).items() if port in ports]
