"""Chooses the MTU of a group's pool routes, between `tunnel.mtu` and `tunnel.maxMtu`, from the edges' probes.

All tunnels get the same one, so that a failover does not change it. TCP and the health probes always keep to
`tunnel.mtu`: a path that narrows neither stalls a connection nor moves a pool.
"""

from collections.abc import Mapping

from fsm.health.gateway import is_reachable
from fsm.records import EdgeGatewaySpec, EdgeReport

QUIC_MTU = 1328
"""Fits the 1,280 bytes with which some QUIC servers begin, over IPv6 too."""
NEW_SITE_MAX_MTU = 1380
"""With WireGuard's headers, this fits PPPoE and DS-Lite lines without fragments."""


def probe_sizes(mtu: int, max_mtu: int) -> tuple[int, ...]:
    """Return the packet sizes above `mtu` that are worth proving."""
    return tuple(size for size in sorted({QUIC_MTU, NEW_SITE_MAX_MTU, max_mtu}) if mtu < size <= max_mtu)


def proven_mtus(group: EdgeGatewaySpec, reports: Mapping[str, EdgeReport]) -> dict[tuple[str, str], int | None]:
    """Return the result of each (edge, gateway) path, None while it is awaited. Dead paths without one are left out."""
    results: dict[tuple[str, str], int | None] = {}
    for edge in group.edges:
        report = reports.get(edge.name, EdgeReport(""))
        for gateway in group.gateways:
            seen = report.gateways.get(gateway)
            if gateway in report.path_mtus or (seen is not None and is_reachable(seen)):
                results[edge.name, gateway] = report.path_mtus.get(gateway)
    return results


def path_mtu(group: EdgeGatewaySpec, reports: Mapping[str, EdgeReport], before: int) -> int:
    """Return the MTU to use, or 0 for `tunnel.mtu`. One path can lower it from `before`; all must agree to raise it."""
    if group.max_mtu <= group.mtu:
        return 0
    results = (before if result is None else result for result in proven_mtus(group, reports).values())
    mtu = min(min(results, default=before), group.max_mtu)
    return mtu if mtu > group.mtu else 0
