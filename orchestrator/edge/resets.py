"""An edge's part in resetting the connections that it has declared lost; see `dataplane.resets`."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice

from dataplane import resets
from dataplane.conntrack import query, wire
from dataplane.conntrack.wire import Connection
from dataplane.errors import DataplaneError
from dataplane.nft import open_flows
from dataplane.nft.open_flows import OpenFlows
from dataplane.probe.echo_requests import send_request
from fsm.numbers import DeviceGroup
from orchestrator.agent.controller import Controller
from orchestrator.agent.problems import format_error
from orchestrator.agent.tunnel_ends import probe_source
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.shares import Loss, Share, covers
from orchestrator.tasks.tasks import wait_for_event

HEAD_START_S = 0.1
"""The failover's reports and the clients' retransmissions go first: the search can take a core for a second."""
TAKEOVER_S = 0.2
"""The further time that a new owner gets to take the session address, lest it masquerade a flow that it lacks."""
SURVIVOR_PROMPTS = 2
"""For connections that the new owner probably continues. It may be on another LAN, or lack their replica."""
TELLINGS, TELLING_INTERVAL_S, MAX_UNTOLD_S = 3, 2.0, 86_400
"""How often a gateway that answers is told of its lost connections, how far apart, and how long that may wait."""
_ENTRIES_PER_STEP, _STEP_PAUSE_S = 200, 0.002
"""A step takes about as long as the pause after it, which leaves the core to the tunnels and to a failover."""


@dataclass(slots=True)
class _Untold:
    """The connections of a pool or shard that a gateway has lost, by their `translated_ends`."""

    since_s: float
    connections: list[bytes] = field(default_factory=list)
    tellings: int = 0


class LostFlows(Controller):
    """Prompts the clients of lost connections, and names these to their gateway once that answers. Idle otherwise.

    `is_tracking` says whether the edge's rules turn conntrack on. If not, `table` lists the connections.
    """

    def __init__(
        self, pools: EdgePoolController, interface_prefix: str, is_tracking: Callable[[], bool], table: OpenFlows
    ) -> None:
        self._pools, self._clock, self._is_tracking, self._table = pools, pools.runtime.clock, is_tracking, table
        self._script = open_flows.script(interface_prefix, DeviceGroup.TUNNELS)
        self._has_table = False
        self._losses: list[Sequence[Loss]] = []
        self._prompts = resets.ClientPrompts(self._clock, self._still_listed)
        self._untold: dict[tuple[str, str], _Untold] = {}
        """By gateway and pool."""
        self._lost, self._queued, self._recorded = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._error = ""
        self.on_lost: Callable[[Sequence[Loss]], None] = lambda losses: None
        """Passes on the keeper's call."""
        pools.keeper.on_lost = self._on_lost
        pools.keeper.untracked_flows = lambda: table.read() if self._has_table else ()

    def _on_lost(self, losses: Sequence[Loss]) -> None:
        self._losses.append(losses)
        self._lost.set()
        self.on_lost(losses)

    def _still_listed(self, connections: Sequence[bytes]) -> list[bytes]:
        return self._table.still_listed(connections) if self._has_table else list(connections)

    async def after_apply(self) -> None:
        is_needed = bool(self._pools.state.fence.pools) and not self._is_tracking()
        try:
            await self._table.ensure(self._script if is_needed else None)
            self._has_table = is_needed
        except DataplaneError as error:
            self._log_once(error)

    async def run(self) -> None:
        steps = {self._lost: self._find_all, self._queued: self._prompts.send, self._recorded: self._tell_gateways}
        async with asyncio.TaskGroup() as group:
            for event, step in steps.items():
                group.create_task(self._on_each(event, step))

    async def _on_each(self, event: asyncio.Event, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await event.wait()
            event.clear()
            try:
                await step()
            except (OSError, DataplaneError) as error:
                self._log_once(error)

    def _log_once(self, error: Exception) -> None:
        if self._error != (reason := format_error(error)):
            self._error = reason
            self._pools.runtime.log("lost connections not reset", reason=reason)

    async def _find_all(self) -> None:
        await self._clock.sleep(HEAD_START_S)
        while self._losses:
            await self._find(self._losses.pop(0))

    async def _find(self, losses: Sequence[Loss]) -> None:
        """Queue the connections as they are found, so that the first clients need not wait for the last."""
        began_s, found = self._clock.now(), 0
        index = self._pools.keeper.index(loss.share for loss in losses)
        lost = {(loss.gateway, loss.share.pool) for loss in losses}
        room = resets.MAX_WAITING - sum(len(each.connections) for each in self._untold.values())
        async for flows in self._open_flows():
            doomed, doubtful = list[bytes](), list[bytes]()
            for flow in flows:
                placed = index.place(flow)
                if placed and placed.is_inbound and (key := (placed.gateway or "", placed.share.pool)) in lost:
                    (doubtful if _may_survive(placed.share, flow) else doomed).append(resets.public_ends(flow))
                    if (found := found + 1) <= room:
                        untold = self._untold.setdefault(key, _Untold(began_s))
                        untold.connections.append(resets.translated_ends(flow))
                        untold.tellings = 0
            self._prompts.add(doomed)
            self._prompts.add(doubtful, began_s + TAKEOVER_S, SURVIVOR_PROMPTS)
            self._queued.set()
        if found:
            self._pools.runtime.log("prompting the clients of moved connections", connections=found)
            self._recorded.set()

    async def _open_flows(self) -> AsyncIterator[list[Connection]]:
        """Yield the open TCP connections in steps. A thread would hold up the event loop for longer."""
        seen: set[bytes] = set()
        try:
            # Conntrack comes first, because it runs while a former owner keeps connections, and names their gateways.
            for flows in _steps(query.entries(wire.CONFIRMED, wire.CONFIRMED)):
                seen.update(map(resets.public_ends, flows) if self._has_table else ())
                yield list(filter(resets.is_open, flows))
                await self._clock.sleep(_STEP_PAUSE_S)
        except OSError:
            if not self._has_table:  # otherwise the kernel need not have conntrack
                raise
        # The kernel resumes the dump of a large set by position, and so skips a few elements if the set changes.
        for _ in range(2 if self._has_table else 0):
            for flows in _steps(await asyncio.to_thread(self._table.read)):
                yield [flow for flow in flows if resets.public_ends(flow) not in seen]
                seen.update(map(resets.public_ends, flows))
                await self._clock.sleep(_STEP_PAUSE_S)

    async def _tell_gateways(self) -> None:
        while self._untold:
            for key, untold in tuple(self._untold.items()):
                if self._is_obsolete(*key) or self._clock.now() > untold.since_s + MAX_UNTOLD_S:
                    del self._untold[key]
                elif self._pools.health.passes(key[0]) and self._has_moved(key[1]):
                    await self._tell(*key, untold)
                    if untold.tellings >= TELLINGS:
                        del self._untold[key]
            await wait_for_event(self._recorded, TELLING_INTERVAL_S)
            self._recorded.clear()

    def _is_obsolete(self, gateway: str, pool: str) -> bool:
        """Whether the gateway is gone, or has the pool again and may continue the connections."""
        accepted, keeping = self._pools.state.fence.pools.get(pool), self._pools.state.keeping.get(pool)
        if accepted is None or gateway not in self._pools.tunnels.links:
            return True
        return accepted.command.owner == gateway or any(keeping.holds_from(gateway) if keeping else ())

    def _has_moved(self, pool: str) -> bool:
        forwarding = self._pools.moves.entry_for(pool).forwarding
        return forwarding is not None and forwarding.installed

    async def _tell(self, gateway: str, pool: str, untold: _Untold) -> None:
        untold.tellings += 1
        for request in resets.encode_requests(untold.connections):
            tunnel = next((each for each in self._pools.state.base.tunnels if each.name == gateway), None)
            if tunnel is None or self._is_obsolete(gateway, pool):
                return
            device = self._pools.tunnels.links[gateway].device
            with suppress(OSError):  # like a request that is lost
                send_request(device, probe_source(tunnel), tunnel.probe_ipv4, request)
            await self._clock.sleep(resets.PAUSE_S)


def _may_survive(share: Share, flow: Connection) -> bool:
    command, port = share.command, int.from_bytes(flow.answering_port)
    return command.notify or covers(command.portable, flow.protocol, flow.answering, port)


def _steps(flows: Iterable[Connection]) -> Iterator[list[Connection]]:
    remaining = iter(flows)
    while step := list(islice(remaining, _ENTRIES_PER_STEP)):
        yield step
