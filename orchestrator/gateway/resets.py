"""A gateway's part in resetting lost connections; see `dataplane.resets`."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from ipaddress import ip_address

from dataplane import resets
from dataplane.conntrack import query
from dataplane.conntrack.stale import matching_rule
from dataplane.conntrack.wire import Connection
from dataplane.errors import DataplaneError
from dataplane.model import KernelState
from dataplane.nft.lost import forward_resets, service_resets
from dataplane.nft.pod_outbound import pod_marks
from dataplane.nft.rules import joined
from dataplane.probe.echo_requests import RequestListener
from dataplane.probe.responder import ProbeNamespace
from fsm.records import NodePool, Tunnel, TunnelConfig
from fsm.records.forwarding import Forward
from orchestrator.agent.controller import Controller, DesiredState
from orchestrator.agent.problems import format_error
from orchestrator.agent.rules.requests import all_or_nothing
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.gateway.controller import GatewayPoolController
from orchestrator.gateway.marks import with_mask
from orchestrator.gateway.state import responder_for


def dead_end_test(
    pools: Iterable[NodePool], own: Collection[str], *, is_cluster_node: bool
) -> Callable[[Connection], bool]:
    """Return a test of whether only this gateway, with the addresses `own`, can reach a flow's backend.

    A backend that sees the client or a session address has one socket for all gateways, which must not be reset.
    """
    pools = list(pools)
    floating = {ip_address(address).packed for pool in pools for address in pool.floating_addresses}
    local = {ip_address(address).packed for address in own}
    forwards = [forward for pool in pools for forward in pool.forwards]

    def ends_here(flow: Connection) -> bool:
        if flow.answered != flow.source:
            return flow.answered not in floating
        if (forward := matching_rule(forwards, flow, ())) is not None:
            return forward.masquerade or not forward.to
        # kube-proxy keeps the client's address only for this node's own pods.
        return flow.target in local or (is_cluster_node and bool(flow.status & query.DESTINATION_NAT))

    return ends_here


class LostConnections(Controller):
    """Resets the backends of the connections that an edge names, and the clients that this gateway cannot continue."""

    def __init__(
        self,
        config: NodeAgentConfig,
        pools: GatewayPoolController,
        nat_ports: Callable[[], Mapping[Forward, range]],
        probe_source: Callable[[Tunnel], str],
    ) -> None:
        """`nat_ports` returns the forwards that the reset guard covers. Requests come from a `probe_source`."""
        self._config, self._pools, self._nat_ports, self._probe_source = config, pools, nat_ports, probe_source
        self._listener = RequestListener(ProbeNamespace().name, resets.MAGIC, self._on_request)
        self._queues: dict[str, resets.BackendResets] = {}
        """Those with work, by tunnel interface."""
        self._owned: set[str] = set()
        """The gateway's pools; current only while a queue has work."""
        self._wake = asyncio.Event()
        self._ends_here: Callable[[Connection], bool] = lambda _: False
        self._inputs: object = None
        self._rendered: tuple[object, str | None] = None, None
        self._desired = DesiredState()

    def on_batch_end(self, tunnel_config: TunnelConfig | None) -> None:
        """Stop once a pool comes here. A queue can last minutes, and a new connection may reuse a lost one's ends."""
        if not self._queues:
            return
        before, self._owned = self._owned, self._pools.owned()
        if self._owned - before:
            for queue in self._queues.values():
                queue.clear()

    def desired_state(self) -> DesiredState:
        state, own = self._pools.state, self._pools.lan.own_addresses()
        if (inputs := (state.base, state.pools, state.unnumbered, own, self._nat_ports())) != self._inputs:
            self._inputs, self._desired = inputs, self._rules()
        return self._desired

    def _rules(self) -> DesiredState:
        state = self._pools.state
        pools = list(state.pools.values()) if state.base.tunnels else []
        unkept = [pool for pool in pools if not pool.floating_addresses]
        addresses = {forward.address for pool in unkept for forward in pool.forwards}
        hidden = {x: ports for x, ports in self._nat_ports().items() if x.masquerade and x.address in addresses}
        own = set(self._pools.lan.own_addresses()) - {
            str(ip_address(x)) for pool in pools for x in pool.floating_addresses
        }
        inside = (each.partition("/")[0] for each in responder_for(state.base, ProbeNamespace()).inside)
        responders: dict[int, str] = {ip_address(address).version: address for address in inside}
        services = [x for pool in unkept if state.unnumbered and not pool.forwards for x in pool.prefixes]
        tunnels = f"{self._config.wireguard.interface_prefix}e"
        if (arguments := (hidden, own, responders, tunnels)) != self._rendered[0]:
            self._rendered = arguments, forward_resets(*arguments)
        kernel = KernelState(nft=joined(self._rendered[1], service_resets(services)))
        effect = "clients may learn late that a failover has ended their connections"
        concerned = (*services, *(each.address for each in hidden))
        return DesiredState(kernel, rules=all_or_nothing(kernel, "the reset of lost connections", effect, concerned))

    async def after_apply(self) -> None:
        try:
            self._listener.ensure()
        except OSError, DataplaneError:
            self._listener.close()  # `OutsideProbes` logs why, and the next pass tries again

    def _on_request(self, source: str, body: bytes) -> None:
        for device, tunnel in self._pools.tunnels.by_device().items():
            if source == self._probe_source(tunnel):
                if device not in self._queues:
                    clock, self._owned = self._pools.runtime.clock, self._pools.owned()
                    self._queues[device] = resets.BackendResets(clock, device, lambda flow: self._ends_here(flow))
                self._queues[device].add(resets.decode_request(body))
                self._wake.set()

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            await asyncio.gather(*map(self._reset_backends, tuple(self._queues)))

    async def _reset_backends(self, device: str) -> None:
        state, log = self._pools.state, self._pools.runtime.log
        own = self._pools.lan.own_addresses()
        self._ends_here = dead_end_test(state.pools.values(), own, is_cluster_node=state.unnumbered)
        _, usual_route = pod_marks(with_mask(self._config, state.mask).marks.mask)
        try:
            if count := await self._queues[device].send(usual_route):
                log("backends reset", connections=count)
        except (OSError, DataplaneError) as error:
            log("backends not reset", reason=format_error(error))
        del self._queues[device]

    async def close(self) -> None:
        self._listener.close()
