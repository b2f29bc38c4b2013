"""Tells LAN hosts which of their ports reply via which session address, so that they need their step only once."""

from collections.abc import Mapping
from dataclasses import replace
from math import inf

from dataplane.routed_hosts import send_notice
from fsm.hold_down import HoldDown
from fsm.records import NodePool
from fsm.records.return_routes import PortNotice, return_routes
from fsm.targets import Target, permits
from orchestrator.gateway.controller import GatewayPoolController

MAX_WITHDRAWN = 64
WITHDRAWN_FOR_S = 7 * 24 * 3600.0
"""The host may be switched off while its port is removed."""
_EAGER_FOR_S = _SLOW_INTERVAL_S = 60.0
"""A withdrawal goes with every round of notices at first, and then rarely."""


class PortNotices:
    """The holder of a session address names its ports. Every gateway withdraws, since a removed pool has no holder."""

    def __init__(self, gateway: GatewayPoolController, allowed_targets: tuple[Target, ...]) -> None:
        self._gateway, self._targets = gateway, allowed_targets
        self._pools: Mapping[str, NodePool] | None = None
        self._named: set[PortNotice] = set()
        self._withdrawn = HoldDown[PortNotice]()
        self._all_withdrawn_s = -inf

    @property
    def is_needed(self) -> bool:
        return bool(self._named or self._withdrawn)

    def update(self) -> bool:
        """Follow the gateway's pools, and return whether the notices have changed."""
        state = self._gateway.state
        if state.pools is self._pools:
            return False
        self._pools, before = state.pools, self._named
        self._named = {
            PortNotice.of(route.forward, route.next_hop)
            for pool in state.pools.values()
            for route in return_routes(pool.forwards, (), pool.floating_addresses)
            if route.forward and (not self._targets or permits(self._targets, route.forward, local=False))
        }
        self._save([each for each in (*state.withdrawn_ports, *sorted(before)) if each not in self._named])
        return self._named != before

    def _save(self, withdrawn: list[PortNotice]) -> None:
        kept = tuple(dict.fromkeys(withdrawn))[-MAX_WITHDRAWN:]
        self._withdrawn.track(kept, self._gateway.runtime.clock.now())
        if kept != self._gateway.state.withdrawn_ports:
            self._gateway.persisted.save_async(replace(self._gateway.state, withdrawn_ports=kept))

    def send(self, held: set[str]) -> None:
        """Send a round of notices. `held` are this gateway's session addresses."""
        for each in self._named:
            if each.next_hop in held:
                send_notice(each, withdrawn=False)
        # A gateway that has been removed from its site has lost its pools too, but the others still serve them.
        if not self._withdrawn or not self._gateway.state.base.tunnels:
            return
        now_s = self._gateway.runtime.clock.now()
        expired = self._withdrawn.lasted(WITHDRAWN_FOR_S, now_s)
        self._save([each for each in self._withdrawn if each not in expired])
        due = set(self._withdrawn)
        if now_s - self._all_withdrawn_s < _SLOW_INTERVAL_S:
            due.difference_update(self._withdrawn.lasted(_EAGER_FOR_S, now_s))
        else:
            self._all_withdrawn_s = now_s
        for each in due:
            send_notice(each, withdrawn=True)
