"""Builds a gateway's nftables rules for sources whose internet traffic leaves from a pool's address. No I/O.

``outbound``            source NAT on the tunnels, ahead of a CNI plugin's masquerading
``outbound_guard``      drops what would be forwarded through another interface
``outbound_last``       drops what would enter a tunnel untranslated
``outbound_redirects``  drops ICMP redirects to the home router, which the kernel sends before the guard
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

from dataplane.nft.matches import (
    by_family,
    nat,
)
from dataplane.nft.pod_outbound import NOT_ROUTED
from dataplane.nft.rules import base_chain, ruleset_of
from dataplane.nft.syntax import quoted
from fsm.numbers import Priority, Snat
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS, SourceNat

_REDIRECT = {"ip": "icmp type redirect", "ip6": "icmpv6 type nd-redirect"}


@dataclass(frozen=True)
class OutboundPool:
    """A pool's sources, the destinations that keep their usual route, and its session addresses."""

    sources: tuple[SourceNat, ...]
    excluded: tuple[str, ...]
    next_hops: tuple[str, ...]


def outbound_rules(pools: Sequence[OutboundPool], tunnels: Sequence[str], mask: int) -> str | None:
    """Render the rules. `mask` selects the mark bits of connections from an edge.

    Where sources overlap, the longest prefix wins, and then the earlier pool.
    """
    sources = [each for pool in pools for each in pool.sources]
    if not sources:
        return None
    listed = by_family(aggregate(each.source for each in sources))
    into_tunnel = [f"oifname {quoted(tunnel)}" for tunnel in tunnels]
    guard = [f"{match} accept" for match in into_tunnel]
    # A reply to a connection that did not come through a tunnel is no outbound traffic.
    guard.append(f"ct direction reply ct mark & {mask:#x} == 0 accept")
    guard += (drop for pool in pools for drop in _guard(pool))
    redirects = [f"{ip} daddr {operand} {_REDIRECT[ip]} counter drop" for ip, operand in listed.items()]
    translations = [f"{match} {translation}" for match in into_tunnel for translation in _translations(sources)]
    leaks = [f"{match} {ip} saddr {operand} counter drop" for match in into_tunnel for ip, operand in listed.items()]
    return ruleset_of(
        base_chain("outbound_guard", "filter", "forward", Priority.FILTER, guard),
        base_chain("outbound_redirects", "filter", "output", Priority.FILTER, redirects),
        base_chain("outbound", "nat", "postrouting", Snat.OUTBOUND, translations),
        base_chain("outbound_last", "filter", "postrouting", Priority.GUARDS, leaks),
    )


def _translations(sources: Iterable[SourceNat]) -> Iterator[str]:
    groups: dict[tuple[int, str], list[str]] = {}
    for each in sources:
        groups.setdefault((ip_network(each.source).prefixlen, each.to), []).append(each.source)
    for (_, to), prefixes in sorted(groups.items(), key=lambda item: -item[0][0]):
        for ip, operand in by_family(aggregate(prefixes)).items():
            yield f"{ip} saddr {operand} {nat('snat', to)}"


def _guard(pool: OutboundPool) -> Iterator[str]:
    internal = by_family(aggregate((*INTERNAL_NETWORKS, *NOT_ROUTED, *pool.excluded)))
    next_hops = by_family(aggregate(pool.next_hops))
    for ip, operand in by_family(aggregate(each.source for each in pool.sources)).items():
        leaving = f"{ip} saddr {operand} {ip} daddr != {internal[ip]}"
        if ip in next_hops:  # a pod of this gateway on its way to the pool's owner
            leaving += f" rt {ip} nexthop != {next_hops[ip]}"
        yield f"{leaving} counter drop"
