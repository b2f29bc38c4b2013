"""Notes on pools whose UDP datagrams do not fit the tunnels."""

from collections.abc import Iterator

from fsm.health.gateway import HealthSnapshot
from fsm.health.path_mtu import NEW_SITE_MAX_MTU, QUIC_MTU, proven_mtus
from fsm.overlap import PrefixIndex
from fsm.records import EdgeGatewaySpec
from fsm.text import name_list
from orchestrator.store.cache import StoreCache

_LARGEST_MTU = 1420


def too_big_notes(cache: StoreCache, snapshot: HealthSnapshot) -> Iterator[str]:
    """Yield a note for each group with such drops. They never change the verdict, since any client can cause them."""
    for group in cache.groups().values():
        hosts = [*(("edge", edge.name) for edge in group.edges), *(("node", name) for name in group.gateways)]
        dropped = {each for host in hosts if host in cache.reports for each in cache.reports[host].too_big}
        if not dropped:
            continue
        pools = (pool for pool in cache.pool_specs().values() if pool.gateway_ref == group.name)
        index = PrefixIndex({prefix: {pool.name} for pool in pools for prefix in pool.addresses})
        if names := {name for prefix in dropped for name in index.holders(prefix)}:
            mtu = cache.route_mtu(group)
            effect = "which can break HTTP/3" if mtu < QUIC_MTU else "which is harmless if they probe the path MTU"
            text = f"UDP datagrams are repeatedly too big for the tunnels' MTU of {mtu}, {effect}"
            yield f"{name_list(names)}: {text}; {_fix(group, snapshot, mtu)}"


def _fix(group: EdgeGatewaySpec, snapshot: HealthSnapshot, mtu: int) -> str:
    smaller = f"limit the service and its clients to {mtu - 28} bytes of payload ({mtu - 48} over IPv6)"
    if mtu < group.max_mtu:
        results = proven_mtus(group, snapshot.edge_reports)
        narrow = {gateway for (_, gateway), result in results.items() if (result or 0) <= mtu}
        return f"no larger probe passes the line of {name_list(narrow, 'any gateway')}: check its MTU, or {smaller}"
    larger = NEW_SITE_MAX_MTU if mtu < NEW_SITE_MAX_MTU else _LARGEST_MTU
    return f"set tunnel.maxMtu to {larger} in the EdgeGateway, or {smaller}" if mtu < larger else smaller
