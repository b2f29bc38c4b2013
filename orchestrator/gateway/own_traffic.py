"""Tells the routing guard what a gateway forwards for bgplb within its LAN. No I/O."""

from collections.abc import Mapping

from dataplane.nft.routing_guard import OwnTraffic
from fsm.records import NodePool
from fsm.records.backends import is_unicast
from fsm.records.return_routes import direct_forwards
from orchestrator.gateway.controller import GatewayPoolController


class GatewayTraffic:
    """Call it for the current result. That is computed again only after a change, as there may be many pools."""

    def __init__(self, gateway: GatewayPoolController) -> None:
        self._gateway = gateway
        self._pools: Mapping[str, NodePool] | None = None
        self._traffic = OwnTraffic()

    def __call__(self) -> OwnTraffic:
        state = self._gateway.state
        lan = self._gateway.lan.device() or state.lan_device
        if state.pools is not self._pools or lan != self._traffic.lan:
            self._pools, self._traffic = state.pools, own_traffic(state.pools, lan)
        return self._traffic


def own_traffic(pools: Mapping[str, NodePool], lan: str) -> OwnTraffic:
    addresses, hosts = set[str](), set[str]()
    for pool in pools.values():
        addresses.update(pool.prefixes, pool.floating_addresses)
        hosts.update(each.source for each in pool.outbound)
        hosts.update(each.to for each in direct_forwards(pool.forwards, pool.floating_addresses) if is_unicast(each.to))
    return OwnTraffic(lan, frozenset(addresses), frozenset(hosts))
