"""Builds the nftables rules for a node's own pods whose internet traffic leaves from a pool's address. No I/O.

``pods_zone``   on a standby gateway, keeps their connections apart from the replicas of the owner's conntrack entries
``pods_mark``   marks a packet as outbound, or as one that keeps its usual route; policy rules discard unmarked ones
``pods_nat``    exempts outbound connections from the CNI plugin's masquerading
``pods_guard``  drops what would leave by another next hop or with another source address
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from dataplane.nft.matches import (
    by_family,
    family_of,
    set_bits,
)
from dataplane.nft.rules import Chain, base_chain, ruleset_of
from dataplane.nft.syntax import address, addresses, quoted
from fsm.numbers import Priority, Snat, Zone
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS

POD_ZONE = Zone.PODS
NOT_ROUTED = ("224.0.0.0/3", "fe80::/10", "ff00::/8")
"""Multicast, broadcast and link-local destinations. With br_netfilter, a pod bridge passes them to these hooks."""
NO_HOPS = ("0.0.0.0", "::")
"""The `next_hop` of pods in an IP version that their pool lacks."""


@dataclass(frozen=True)
class PodGroup:
    """The addresses of this node's pods that have one pool and IP version, and that pool's session address."""

    addresses: tuple[str, ...]
    next_hop: str
    excluded: tuple[str, ...] = ()
    held: bool = False
    """This node has the session address, so the traffic goes straight into its tunnel."""

    @property
    def is_refused(self) -> bool:
        """Whether the pods get no way to the internet. They keep the node's specific routes, such as to other pods."""
        return self.next_hop in NO_HOPS

    @property
    def ip(self) -> str:
        """nft's name for the IP version."""
        return family_of(self.next_hop)

    @property
    def usual_route(self) -> list[str]:
        """The destinations that are not steered."""
        return _of_version(self.next_hop, (*INTERNAL_NETWORKS, *NOT_ROUTED, *self.excluded))


def pod_marks(mask: int) -> tuple[int, int]:
    """Return the marks (outbound, usual route): the two highest values under `mask`. Edges count up from the lowest."""
    return mask, mask & (mask - 1)


def pod_rules(groups: Sequence[PodGroup], mask: int, pool_prefixes: Sequence[str] | None = None) -> str | None:
    """Render the rules. `pool_prefixes` are those of all pools on a gateway, and None on a worker."""
    if not groups:
        return None
    steered = [group for group in groups if not group.is_refused]
    routed = [group for group in steered if not group.held]
    zones = [_zone(group, pool_prefixes) for group in routed] if pool_prefixes is not None else []
    clashes = [_clash(group) for group in steered] if pool_prefixes is not None else []
    marks = [mark for group in groups for mark in _marks(group, mask)]
    guards = [*clashes, *(drop for group in steered for drop in _guard(group))]
    return ruleset_of(
        base_chain("pods_zone", "filter", "prerouting", Priority.ZONES, zones),
        base_chain("pods_mark", "filter", "prerouting", Priority.AFTER_DNAT, marks),
        base_chain("pods_nat", "nat", "postrouting", Snat.KEEP_SOURCE, [_keep_source(group) for group in routed]),
        base_chain("pods_guard", "filter", "postrouting", Priority.GUARDS, guards),
    )


def _zone(group: PodGroup, pool_prefixes: Sequence[str]) -> str:
    """In the default zone, the replica would translate the packet before it has reached the owner.

    kube-proxy delivers pool addresses inside the cluster, so connections to them must not change zones in a move.
    """
    inside = _of_version(group.next_hop, (*group.usual_route, *pool_prefixes))
    return f"{_from_pods(group)} {group.ip} daddr != {addresses(inside)} ct original zone set {POD_ZONE}"


def _marks(group: PodGroup, mask: int) -> Iterator[str]:
    outbound, usual = (set_bits("meta mark", mark, mask) for mark in pod_marks(mask))
    yield f"{_from_pods(group)} ct direction original {_to_internet(group)} {outbound} accept"
    # A reply to a client of a pool already has its edge's mark.
    unmarked = f"{_from_pods(group)} meta mark & {mask:#x} == 0"
    yield f"{unmarked} ct direction reply {usual}"
    if excluded := _of_version(group.next_hop, group.excluded):
        yield f"{unmarked} {group.ip} daddr {addresses(excluded)} {usual}"


def _keep_source(group: PodGroup) -> str:
    return f"{_from_pods(group)} {_to_internet(group)} snat {group.ip} to {group.ip} saddr"


def _guard(group: PodGroup) -> Iterator[str]:
    ip, pods, next_hop = group.ip, addresses(group.addresses), address(group.next_hop)
    outbound = f"ct direction original {_to_internet(group)} ct original {ip} saddr {pods}"
    if group.held:  # the route and this table change one after the other, and the CNI plugin would masquerade
        yield f"{outbound} rt {ip} nexthop {next_hop} counter drop"
        return
    yield f"{outbound} {ip} saddr != {pods} counter drop"
    yield f"{outbound} rt {ip} nexthop != {next_hop} counter drop"
    yield f"{_from_pods(group)} {_to_internet(group)} ct state invalid,untracked counter drop"


def _clash(group: PodGroup) -> str:
    """Drop a packet from the internet that the kernel has given another port, because it looks like a new connection.

    That happens just after a pool has left, until the agent has copied the entries into `POD_ZONE`.
    """
    ip, pods = group.ip, addresses(group.addresses)
    from_internet = f"{ip} daddr {pods} {ip} saddr != {addresses(group.usual_route)}"
    return f"{from_internet} ct state new ct status snat ct original {ip} daddr {pods} counter drop"


def _of_version(like: str, prefixes: Iterable[str]) -> list[str]:
    return [each for each in aggregate(prefixes) if (":" in each) == (":" in like)]


def _from_pods(group: PodGroup) -> str:
    return f"{group.ip} saddr {addresses(group.addresses)}"


def _to_internet(group: PodGroup) -> str:
    return f"{group.ip} daddr != {addresses(group.usual_route)}"


POD_DEVICES = ("cni0", "cbr0", "kube-bridge", "cali*", "veth*")
"""By which the pods of CNI plugins are routed. Other containers and VMs have other bridges, and are never held."""


@dataclass(frozen=True)
class Hold:
    waiting: frozenset[str] = frozenset()
    """The addresses of outbound pods that have no rules yet."""
    known: frozenset[str] | None = None
    """Unless None, all addresses of the node's pods. Any other may be a new outbound pod's, and is held too."""


def hold_rules(hold: Hold | None) -> str | None:
    """Return the rules that keep a node's pods off the internet until their route is known.

    ``pods_hold``   selects the packets that pods send
    ``pods_held``   drops them; the sender's retransmission then opens the connection by the right route
    """
    if hold is None:
        return None
    from_pods = (f"iifname {quoted(device)} goto pods_held" for device in POD_DEVICES)
    return ruleset_of(
        base_chain("pods_hold", "filter", "forward", Priority.FILTER, ["ct direction reply accept", *from_pods]),
        Chain("pods_held", list(_drops(hold))),
    )


def _drops(hold: Hold) -> Iterator[str]:
    waiting, known = by_family(aggregate(hold.waiting)), by_family(aggregate(hold.known or ()))
    for ip, internal in by_family(aggregate((*INTERNAL_NETWORKS, *NOT_ROUTED))).items():
        drop = f"{ip} daddr != {internal} counter drop"
        if ip in waiting:
            yield f"{ip} saddr {waiting[ip]} {drop}"
        if hold.known is not None:
            yield f"{ip} saddr != {known[ip]} {drop}" if ip in known else drop
