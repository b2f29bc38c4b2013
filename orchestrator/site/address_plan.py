"""Chooses tunnel and probe ranges, and WireGuard ports, that the hosts of a site do not use yet."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from dataplane.errors import KernelError
from dataplane.firewall.evaluation import redirected_port
from dataplane.host.networks import HostNetwork, host_networks, overlapping
from fsm.numbers import TUNNEL_RANGES
from fsm.overlap import aggregate, intersects, span
from fsm.records import EdgeGatewaySpec
from orchestrator.agent.host_conflicts import foreign_port_owner
from orchestrator.agent.tunnel_guard import is_narrow
from orchestrator.manifests.groups import PROBE_RANGES, TunnelSettings

Ranges = Mapping[str, str]
"""Prefixes by their path under `spec.tunnel` of an EdgeGateway."""
CANDIDATES = {
    "ipv4": (
        TUNNEL_RANGES["ipv4"],
        "10.177.0.0/16",
        "10.187.0.0/16",
        "172.29.0.0/16",
        "172.27.0.0/16",
        "198.18.0.0/16",
    ),
    "ipv6": (TUNNEL_RANGES["ipv6"], "fd62:6770:77::/48", "fdb9:91b:77::/48"),
    "probe.ipv4": (PROBE_RANGES["ipv4"], "10.178.0.0/24", "172.28.78.0/24", "172.26.78.0/24", "198.19.78.0/24"),
    "probe.ipv6": (PROBE_RANGES["ipv6"], "fd62:6770:78::/64", "fdb9:91b:78::/64"),
}
DEFAULTS = {path: candidates[0] for path, candidates in CANDIDATES.items()}
MAX_NETWORKS = 64
"""Networks in one join request."""
PORT_BASE, PORT_BLOCK = TunnelSettings().port_base, 64
"""A new server needs a block of free UDP ports, one for each gateway that it may get."""


def ranges_of(group: EdgeGatewaySpec) -> dict[str, str]:
    prefixes = group.tunnel_ipv4, group.tunnel_ipv6, group.probe_ipv4, group.probe_ipv6
    return dict(zip(CANDIDATES, prefixes, strict=True))


def avoid_overlaps(ranges: Ranges, prefixes: Collection[str]) -> dict[str, str]:
    """Replace each range that overlaps one of `prefixes` with a free candidate, if there is one.

    A range that is no candidate was chosen by the operator, and stays.
    """

    chosen = dict(ranges)
    for path, current in ranges.items():
        if current in CANDIDATES[path] and not _is_free(current, prefixes):
            taken = [*prefixes, *(prefix for other, prefix in chosen.items() if other != path)]
            chosen[path] = next((candidate for candidate in CANDIDATES[path] if _is_free(candidate, taken)), current)
    return chosen


def _is_free(candidate: str, taken: Iterable[str]) -> bool:
    return not any(intersects(span(candidate), span(prefix)) for prefix in taken)


def _blocks(network: HostNetwork) -> bool:
    """A summary route such as 10.0.0.0/8 is avoided where possible, but is no reason to refuse."""
    return bool(network.address) or is_narrow(network)


def free_ranges(networks: Collection[HostNetwork]) -> dict[str, str]:
    """Return the ranges for a new site whose server has these networks."""
    usable = avoid_overlaps(DEFAULTS, [network.prefix for network in networks if _blocks(network)])
    return avoid_overlaps(usable, [network.prefix for network in networks])


def overlaps(ranges: Ranges, networks: Collection[HostNetwork]) -> Iterator[str]:
    """Yield a message for each of the ranges that a host with these networks cannot use."""
    for path, prefix in ranges.items():
        if network := next(filter(_blocks, overlapping(prefix, networks)), None):
            yield f"the range {prefix} (tunnel.{path}) overlaps {network}"


def conflicting_candidates(networks: Collection[HostNetwork]) -> list[str]:
    """Return the candidates that overlap these networks. That is all that a server needs to know about a gateway's."""
    found = (each for candidates in CANDIDATES.values() for each in candidates if overlapping(each, networks))
    return list(aggregate(found))


def as_manifest(ranges: Ranges) -> dict[str, Any]:
    """Return `ranges` as fields of `spec.tunnel`."""
    fields: dict[str, Any] = {}
    for path, prefix in ranges.items():
        parent, _, name = path.rpartition(".")
        (fields.setdefault(parent, {}) if parent else fields)[name] = prefix
    return fields


def changed_ranges(ranges: Ranges, before: Ranges = DEFAULTS) -> dict[str, str]:
    return {path: prefix for path, prefix in ranges.items() if prefix != before[path]}


def new_tunnel(port_base: int) -> dict[str, Any]:
    """Return the fields of `spec.tunnel` in which a new site on this host differs from the defaults."""
    port = {} if port_base == PORT_BASE else {"portBase": port_base}
    with suppress(KernelError):  # the edge agent checks the ranges again
        return as_manifest(changed_ranges(free_ranges(host_networks()))) | port
    return port


def free_port_base(ruleset: str, addresses: Iterable[str]) -> int | None:
    """Return the first block of UDP ports that no socket has, and no NAT rule in `ruleset` takes from `addresses`."""
    own = list(addresses)
    for first in range(PORT_BASE, PORT_BASE + 2000, 100):
        block = range(first, first + PORT_BLOCK)
        has_socket = any(foreign_port_owner("udp", port) for port in block)
        if not has_socket and not redirected_port(ruleset, own, "udp", block):
            return first
    return None
