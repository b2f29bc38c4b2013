"""Decides to which of a name's addresses a gateway may forward. No I/O.

Whoever controls a DNS answer must get no further than an operator who types an address.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network

from dataplane.probe.responder import ProbeNamespace
from fsm.overlap import intersects, span
from fsm.records.backends import is_unicast
from fsm.records.forwarding import Forward
from fsm.targets import Target, permits
from orchestrator.gateway.state import NodeState

METADATA = ("169.254.169.254", "100.100.100.200", "168.63.129.16", "192.0.0.192", "fd00:ec2::/32", "fd20:ce::254")
"""Where cloud providers serve a host's credentials."""
_TUNNELS_LENGTH = {4: 24, 6: 64}
"""The size of the prefix that holds all tunnels of one gateway."""
_PROBES_LENGTH = 48
"""The same for the IPv6 addresses of its probes and checks. Those of IPv4 are link-local."""
_SITE_LENGTH = {4: 24, 6: 48}
"""A public address is the site's if it shares a prefix of this size with one of the gateway."""


class AddressGuard:
    """Refuses what cannot be a backend of a gateway in `state`. `servers` are the addresses of the edges' names."""

    def __init__(self, state: NodeState, servers: Iterable[str]) -> None:
        self._reserved = [(span(prefix), what) for prefix, what in _reserved(state, servers)]

    def refusal(self, address: str, version: int) -> str:
        """Return what keeps `address` from being a backend, such as "a loopback address", or ""."""
        try:
            parsed = ip_address(address)
        except ValueError:
            return "no IP address"
        if parsed.is_loopback:
            return "a loopback address, perhaps from /etc/hosts"
        own = span(address.partition("%")[0])
        if what := next((what for prefix, what in self._reserved if intersects(prefix, own)), ""):
            return what
        if not is_unicast(address) or parsed.is_reserved or address.startswith("0."):
            return "a link-local address" if parsed.is_link_local else "no unicast address of a host"
        return "" if parsed.version == version else f"no IPv{version} address"


def _reserved(state: NodeState, servers: Iterable[str]) -> Iterator[tuple[str, str]]:
    yield from ((each, "a cloud's metadata service") for each in METADATA)
    yield from ((each, "a server's public address") for each in servers)
    probes = ip_network((ProbeNamespace().with_ipv6().inside_address(6), _PROBES_LENGTH), strict=False)
    yield str(probes), "an address of the probes"
    for tunnel in state.base.tunnels:
        if _is_address(tunnel.endpoint):
            yield tunnel.endpoint, "a server's public address"
        for each in filter(None, (tunnel.gateway_ipv4, tunnel.gateway_ipv6, tunnel.probe_ipv4, tunnel.probe_ipv6)):
            length = _TUNNELS_LENGTH[ip_address(each).version]
            yield str(ip_network((each, length), strict=False)), "an address of the tunnels"
    for name, pool in state.pools.items():
        yield from ((each, f"an address of the pool {name}") for each in pool.prefixes)
        yield from ((each, "a server's public address") for each in filter(_is_address, pool.public_addresses))
        yield from ((each, f"a session address of {name}") for each in filter(_is_address, pool.floating_addresses))


def _is_address(text: str) -> bool:
    try:
        return "%" not in str(ip_address(text))
    except ValueError:
        return False


def target_refusal(address: str, forwards: Sequence[Forward], targets: Sequence[Target], own: Collection[str]) -> str:
    """Return why the `forwards` of a name must not go to `address`, or "".

    `targets` are the gateway's allowed targets, and `own` its addresses. One allowed forward is enough, because the
    tunnel filter drops and reports the others.
    """
    if targets:
        is_allowed = any(permits(targets, replace(each, to=address), address in own) for each in forwards)
        return "" if is_allowed else "not among the gateway's allowed targets"
    # A resolver that lacks a local name passes the question on, and may get a wildcard's address, or our server's.
    parsed = ip_address(address)
    site = span(str(ip_network((address, _SITE_LENGTH[parsed.version]), strict=False)))
    is_outside = parsed.is_global and not any(intersects(site, span(each)) for each in filter(_is_address, own))
    return "a public address outside the gateway's networks, which only --allow-target admits" if is_outside else ""
