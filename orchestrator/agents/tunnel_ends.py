"""Describes a host's ends of its tunnels for the tunnel filters of both agents."""

from collections.abc import Iterable

from birdctl.render import BGP_PORT
from dataplane import edge_views, owner_notices
from dataplane.nft.tunnel_filter import TunnelEnds

BFD_PORT = 3784


def tunnel_ends(devices: Iterable[str], addresses: Iterable[str]) -> TunnelEnds:
    """Return the ends with the ports of BGP, BFD, owner notices and edge views. Empty addresses are left out."""
    udp_ports = BFD_PORT, owner_notices.PORT, edge_views.PORT
    return TunnelEnds(tuple(devices), tuple(filter(None, addresses)), BGP_PORT, udp_ports)
