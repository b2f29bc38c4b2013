"""Moves a tunnel to a new source port if it receives the edge's packets but its own do not arrive.

A dead NAT entry can do that, as after a router's change to another uplink. `TunnelResetter` sees no silence then.
"""

import asyncio
import errno
from collections.abc import Awaitable, Callable

from birdctl import names
from birdctl.commands import Bird
from birdctl.errors import BirdError
from birdctl.render import BGP_PORT
from dataplane.probe.service import path_error
from fsm.records import Tunnel
from orchestrator.agent.controller import Controller
from orchestrator.agent.runtime import AgentRuntime
from orchestrator.gateway.tunnels import Tunnels

INTERVAL_S = 2.5
"""Between two tests, and the timeout of each: 300 ms of round trip plus a one-second queue each way."""
FIRST_CHANGE_AFTER, NEXT_CHANGE_AFTER = 3, 12
"""Failed tests in a row before the first change of port, and between later ones. Each loses the packets in flight."""


async def _times_out(tunnel: Tunnel) -> bool:
    return await path_error(tunnel.edge_ipv4, BGP_PORT, tunnel.gateway_ipv4, None, INTERVAL_S) == errno.ETIMEDOUT


class OneWayTunnels(Controller):
    """Tests each tunnel whose BGP session is down with a TCP handshake, which the edge answers even without BIRD."""

    def __init__(
        self,
        runtime: AgentRuntime,
        tunnels: Tunnels,
        bird: Bird,
        times_out: Callable[[Tunnel], Awaitable[bool]] = _times_out,
    ) -> None:
        self._runtime, self._tunnels, self._bird, self._times_out = runtime, tunnels, bird, times_out
        self._failures: dict[str, int] = {}

    async def run(self) -> None:
        while True:
            with self._runtime.problems.capture("one-way tunnels"):
                await asyncio.gather(self._runtime.clock.sleep(INTERVAL_S), self.test())

    async def test(self) -> None:
        """Test the suspect tunnels once, and change the port of those that have failed often enough."""
        suspects = await self._without_session()
        results = await asyncio.gather(*map(self._times_out, suspects.values()))
        failed = (device for device, timed_out in zip(suspects, results, strict=True) if timed_out)
        self._failures = {device: self._failures.get(device, 0) + 1 for device in failed}
        for device, count in self._failures.items():
            if count % NEXT_CHANGE_AFTER == FIRST_CHANGE_AFTER:
                self._runtime.log("the edge does not answer; changing the source port", edge=suspects[device].name)
                await self._tunnels.change_port(device)

    async def _without_session(self) -> dict[str, Tunnel]:
        """Return the tunnels that receive but have no BGP session, by interface. Without BIRD, none can be judged."""
        tunnels = {d: t for d, t in self._tunnels.by_device().items() if t.name not in self._tunnels.silent}
        try:
            established = {row.name for row in await self._bird.protocols() if row.up} if tunnels else set()
        except BirdError:
            return {}
        return {device: t for device, t in tunnels.items() if names.session_protocol(t.name) not in established}
