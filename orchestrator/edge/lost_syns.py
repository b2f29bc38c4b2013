"""Delivers the SYNs that a move has left unanswered, so that their clients need not wait a second to repeat them.

Each SYN also tells `silence_watch` that an answer is due.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from dataplane import segments
from dataplane.errors import DataplaneError
from dataplane.netlink.transport import Subscription
from dataplane.nft import syn_log
from dataplane.nft.owned import OwnedTable
from fsm.numbers import DeviceGroup
from orchestrator.agent.controller import Controller
from orchestrator.agent.problems import format_error
from orchestrator.edge.controller import EdgePoolController
from orchestrator.edge.moves import PoolUpdate

REPEATED_AFTER_S = 1.0
"""A client repeats an older SYN itself."""
TAKEOVER_S = 0.02
"""The time that a gateway needs to take a session address. An earlier answer would go to the former holder."""
_SYNS_PER_STEP = 50


class _Sent(NamedTuple):
    gateway: str
    packet: bytes
    earliest_s: float


class LostSyns(Controller):
    """Keeps the last second's SYNs. `is_tracking` says whether the edge's rules turn conntrack on."""

    def __init__(self, pools: EdgePoolController, interface_prefix: str, is_tracking: Callable[[], bool]) -> None:
        self._pools, self._clock, self._watch = pools, pools.runtime.clock, pools.health.watch
        self._interface_prefix, self._is_tracking = interface_prefix, is_tracking
        self._table = OwnedTable(syn_log.TABLE)
        self._subscription: Subscription | None = None
        self._gateways: dict[int, str] = {}
        """By the index of their tunnel."""
        self._sent: deque[_Sent] = deque(maxlen=syn_log.MAX_PER_S)
        self._group: asyncio.TaskGroup | None = None
        self._error = ""
        pools.moves.on_rerouted.append(self._on_rerouted)
        pools.detours.on_abandoned = lambda owners: self._start(dict.fromkeys(owners, False), set(), 0.0)

    async def after_apply(self) -> None:
        try:
            self._gateways = syn_log.by_index({x.device: x.gateway for x in self._pools.tunnels.links.values()})
            await self._ensure(is_needed=len(self._gateways) > 1 and bool(self._pools.state.fence.pools))
        except (OSError, DataplaneError) as error:
            self._log_once(error)

    async def _ensure(self, is_needed: bool) -> None:
        """The group comes first: if another program has it, that must get no copies."""
        if is_needed and self._subscription is None:
            self._subscription = syn_log.subscribe(self._on_copies)
        script = syn_log.script(self._interface_prefix, DeviceGroup.TUNNELS, is_tracking=self._is_tracking())
        await self._table.ensure(script if is_needed else None, keep=())

    def _log_once(self, error: Exception) -> None:
        if self._error != (reason := format_error(error)):
            self._error = reason
            self._pools.runtime.log("lost SYNs are not delivered", reason=reason)

    def _on_copies(self, copies: Sequence[syn_log.Copy]) -> None:
        earliest_s = self._clock.now() - syn_log.BATCH_S
        sent = [_Sent(self._gateways[index], packet, earliest_s) for index, packet in copies if index in self._gateways]
        self._sent += sent
        for gateway in {each.gateway for each in sent}:
            self._watch.syns_sent(gateway, earliest_s)

    def _on_rerouted(self, updates: Sequence[PoolUpdate]) -> None:
        left, targets, takeover_s = dict[str, bool](), set[str](), 0.0
        for update in updates:
            command, old_owner = update.command, update.previous.owner if update.previous else None
            if old_owner and command.owner and old_owner != command.owner:
                is_silent = any(each.is_silent and each.gateway == old_owner for each in command.former)
                left[old_owner] = left.get(old_owner, True) and (is_silent or not command.planned)
                targets.add(command.owner)
                takeover_s = TAKEOVER_S if command.notify else takeover_s
        if left:
            self._start(left, targets, takeover_s)

    def _start(self, left: dict[str, bool], targets: set[str], takeover_s: float) -> None:
        if self._group is not None and self._subscription is not None:
            self._group.create_task(self._deliver(left, targets, takeover_s), name="lost SYNs")

    async def _deliver(self, left: dict[str, bool], targets: set[str], takeover_s: float) -> None:
        """`left` has the gateways that pools have left, and whether each is cut off, so that no answer of it counts.

        The SYNs of such a gateway go at once. The others go once their answer is overdue: a second one would do harm.
        """
        await self._clock.sleep(takeover_s)
        switched_s = self._clock.now()
        await self._repeat({gateway for gateway, is_cut_off in left.items() if is_cut_off}, switched_s, is_cut_off=True)
        hearings = (each for name, each in self._watch.hearings.items() if name in left or name in targets)
        await self._clock.sleep(syn_log.BATCH_S + max((each.timeout_s for each in hearings), default=REPEATED_AFTER_S))
        await self._repeat(left.keys() | (targets if takeover_s else ()), switched_s, is_cut_off=False)

    async def _repeat(self, gateways: set[str], until_s: float, *, is_cut_off: bool) -> None:
        since_s, due = self._clock.now() - REPEATED_AFTER_S, []
        for each in self._sent:
            if (
                each.gateway in gateways
                and since_s < each.earliest_s <= until_s
                and (syn := segments.parse_syn(each.packet))
            ):
                due.append((syn, is_cut_off and each.earliest_s > self._unanswered_since_s(each.gateway)))
        due.reverse()  # the newest are the likeliest to be unanswered
        try:
            for start in range(0, len(due), _SYNS_PER_STEP):
                segments.repeat_syn(due[start : start + _SYNS_PER_STEP])
                await self._clock.sleep(0)
        except OSError as error:
            self._log_once(error)

    def _unanswered_since_s(self, gateway: str) -> float:
        """Return from when on a SYN that conntrack does not know has passed the filters, and has had no answer."""
        hearing = self._watch.hearings.get(gateway)
        return inf if hearing is None or self._is_tracking() else hearing.heard_s - hearing.shortest_s

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as self._group:
                await asyncio.Event().wait()
        finally:
            self._group = None

    async def close(self) -> None:
        if self._subscription is not None:
            with suppress(DataplaneError):
                await self._table.remove()
            self._subscription.close()
