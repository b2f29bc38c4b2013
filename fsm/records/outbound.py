"""Records for outbound traffic that leaves from a pool's address instead of the home line's."""

from dataclasses import dataclass

INTERNAL_NETWORKS = ("10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")
"""Destinations that are not on the internet. Traffic to them keeps its usual route."""
MAX_SOURCES = 1024
"""The most sources of one pool, hosts and pods together. Each takes a policy rule on every gateway."""


@dataclass(frozen=True, slots=True, order=True)
class SourceNat:
    """Source NAT of connections from the prefix `source` to the address `to`.

    On a gateway, `to` is a pool address. On an edge, `source` is a pool prefix, and an empty `to` is the edge's own
    address.
    """

    source: str
    to: str
    on_lan: bool = False
    """The source is on the gateways' LAN and has its own route to the pool, unlike a pod."""
    node: str = ""
    """The Kubernetes node of a pod."""
    refused: str = ""
    """The pod's address of the other IP version, if the pool cannot serve that. It must not reach the internet."""

    @property
    def version(self) -> int:
        return 6 if ":" in self.source else 4


@dataclass(frozen=True, slots=True)
class Outbound:
    """Which sources reach the internet from a pool's addresses."""

    hosts: tuple[SourceNat, ...] = ()
    """The gateways' translations for hosts on their LAN."""
    edge: tuple[SourceNat, ...] = ()
    """The edges' translations, for a pool whose addresses are not public."""
    excluded: tuple[str, ...] = ()
    """Destination prefixes that keep their usual route, besides `INTERNAL_NETWORKS`."""
    services: bool = False
    """Whether Kubernetes Services of the pool may add their pods as sources."""
