"""Tells each gateway over UDP whether this edge routes a pool to it (see `dataplane.owner_notices`).

This is done only for pools with a session address: a floating SNAT address that must follow the pool's traffic.
"""

from dataplane.owner_notices import INTERVAL_S, Channel, Notice, pool_id
from orchestrator.agents.controller import Controller
from orchestrator.agents.edge.controller import EdgePoolController
from orchestrator.agents.edge.state import device_name
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.store.tasks import wait_for_event


class OwnerNotices(Controller):
    """Sends the notices. No socket is opened unless a pool's command sets `notify`."""

    def __init__(self, config: EdgeAgentConfig, pools: EdgePoolController) -> None:
        self._config, self._pools = config, pools
        self._channels: dict[tuple[str, str, str], Channel] = {}

    async def run(self) -> None:
        """Tell the gateways which pools are routed to them, after each pool change and every INTERVAL_S."""
        changed = self._pools.reporter.pools_changed
        while True:
            changed.clear()
            self._send()
            await wait_for_event(changed, INTERVAL_S if self._channels else None)

    def _send(self) -> None:
        state, moves = self._pools.state, self._pools.moves
        commands = {n: a.command for n, a in state.fence.pools.items() if a.command.notify and not a.command.is_sharded}
        tunnels = state.base.tunnels if commands else ()
        gateways = {(device_name(self._config, t), t.edge_ipv4, t.gateway_ipv4): t.name for t in tunnels}
        for ends in self._channels.keys() - gateways.keys():
            self._channels.pop(ends).close()
        installed = [
            (pool_id(name), command)
            for name, command in commands.items()
            if (forwarding := moves.entry_for(name).forwarding) and forwarding.installed
        ]
        for ends, gateway in gateways.items():
            notices = [Notice(pool, command.epoch, command.owner == gateway) for pool, command in installed]
            self._channels.setdefault(ends, Channel(*ends)).send(notices)

    async def close(self) -> None:
        for channel in self._channels.values():
            channel.close()
