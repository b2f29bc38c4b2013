"""Tells a dead edge from one that has only lost its agent or etcd, and may still forward."""

from collections.abc import Collection, Iterable

from fsm.health.gateway import GatewayView
from fsm.records import EdgeGatewaySpec


def unheard_edges(group: EdgeGatewaySpec | None, silent: Iterable[Collection[str]]) -> frozenset[str]:
    """Return the independent edges that every reporting gateway lists as `silent`, unless that is all of them."""
    if group is None or not group.independent_edges or not (lists := list(silent)):
        return frozenset()
    unheard = frozenset(edge.name for edge in group.edges).intersection(*lists)
    return unheard if len(unheard) < len(group.edges) else frozenset()


def dead_edges(group: EdgeGatewaySpec | None, gateways: Iterable[GatewayView]) -> frozenset[str]:
    """Return the independent edges that send neither heartbeats nor packets to any gateway. Nothing waits for them."""
    return unheard_edges(group, (gateway.dead_edges for gateway in gateways if gateway.heartbeat_fresh))
