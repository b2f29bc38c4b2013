"""Makes a copy of an edge's rule set useless once the lists have changed. No I/O.

`nft -f` may bring back any earlier rule set, and nothing in nftables outlasts that. The tunnels' interface group does.
Its high bits therefore hold a hash of the lists, their *generation*, and a rule set admits new connections to its
mapped ports only while the tunnels have one that it knows. The plain group means that there are no lists.
"""

from collections.abc import Collection, Iterable, Sequence

from dataplane.nft.matches import (
    any_tunnel,
    by_family,
)
from dataplane.nft.rules import base_chain, ruleset_of
from dataplane.nft.syntax import rule
from dataplane.nft.tunnel_match import GROUP_BITS
from fsm.numbers import DeviceGroup, Snat
from fsm.overlap import span
from fsm.records.forwarding import PortMapping, digest

_GENERATIONS = (1 << (31 - GROUP_BITS)) - 1
"""The highest bit stays clear, because `ip` prints a group as a signed number."""


def tunnel_group(mappings: Iterable[PortMapping]) -> int:
    """Return the interface group that stands for the lists of these mappings."""
    if not (filtered := tuple(each for each in mappings if each.is_filtered)):
        return DeviceGroup.TUNNELS
    return (int(digest(filtered), 16) % _GENERATIONS + 1) << GROUP_BITS | DeviceGroup.TUNNELS


def generation_rules(mappings: Sequence[PortMapping], interface_prefix: str, groups: Collection[int]) -> str | None:
    """Render the rules that drop new connections to `mappings` unless the tunnel has one of `groups`, or the plain one.

    They are in a NAT chain, which only a connection's first packet passes.
    """
    others = (f"oifgroup != {group}" for group in sorted({DeviceGroup.TUNNELS, *groups}))
    outdated = rule(f"oifname {any_tunnel(interface_prefix)}", *others)
    targets = by_family(sorted({each.to for each in mappings}, key=span))
    drops = [f"{outdated} {ip} daddr {pools} drop" for ip, pools in targets.items()]
    return ruleset_of(base_chain("generation", "nat", "postrouting", Snat.GENERATION, drops)) if drops else None
