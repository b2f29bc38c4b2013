"""Builds the nftables rules for a node's own pods whose internet traffic leaves from a pool's address. No I/O.

``pods_zone``   on a standby gateway, keeps their connections apart from the replicas of the owner's conntrack entries
``pods_mark``   marks a packet as outbound, or as one that keeps its usual route; policy rules discard unmarked ones
``pods_nat``    exempts outbound connections from the CNI plugin's masquerading
``pods_guard``  drops what would leave by another next hop or with another source address
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from dataplane.nft.matches import ct_state, one_of
from dataplane.nft.rules import Json, chain, is_, meta, prefix_of, regular_chains, rules, ruleset_of
from fsm.numbers import Priority, Snat, Zone
from fsm.overlap import aggregate
from fsm.records.outbound import INTERNAL_NETWORKS

POD_ZONE = Zone.PODS
NOT_ROUTED = ("224.0.0.0/3", "fe80::/10", "ff00::/8")
"""Multicast, broadcast and link-local destinations. With br_netfilter, a pod bridge passes them to these hooks."""
NO_HOPS = ("0.0.0.0", "::")
"""The `next_hop` of pods in an IP version that their pool lacks."""
_ACCEPT: Json = {"accept": None}
_DROP: list[Json] = [{"counter": None}, {"drop": None}]
_ORIGINAL = is_({"ct": {"key": "direction"}}, "original")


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
    return ruleset_of(
        [
            chain("pods_zone", "filter", "prerouting", Priority.ZONES),
            chain("pods_mark", "filter", "prerouting", Priority.AFTER_DNAT),
            chain("pods_nat", "nat", "postrouting", Snat.KEEP_SOURCE),
            chain("pods_guard", "filter", "postrouting", Priority.GUARDS),
        ],
        [
            *rules("pods_zone", zones),
            *rules("pods_mark", [rule for group in groups for rule in _marks(group, mask)]),
            *rules("pods_nat", map(_keep_source, routed)),
            *rules("pods_guard", [*clashes, *(rule for group in steered for rule in _guard(group))]),
        ],
    )


def _zone(group: PodGroup, pool_prefixes: Sequence[str]) -> list[Json]:
    """In the default zone, the replica would translate the packet before it has reached the owner.

    kube-proxy delivers pool addresses inside the cluster, so connections to them must not change zones in a move.
    """
    inside = _of_version(group.next_hop, (*group.usual_route, *pool_prefixes))
    zone = {"mangle": {"key": {"ct": {"key": "zone", "dir": "original"}}, "value": POD_ZONE}}
    return [_from_pods(group), _among(_field(group, "daddr"), inside, "!="), zone]


def _marks(group: PodGroup, mask: int) -> Iterator[list[Json]]:
    outbound, usual = ({"mangle": {"key": meta("mark"), "value": _merged(x, mask)}} for x in pod_marks(mask))
    yield [_from_pods(group), _ORIGINAL, _to_internet(group), outbound, _ACCEPT]
    # A reply to a client of a pool already has its edge's mark.
    unmarked = [_from_pods(group), is_({"&": [meta("mark"), mask]}, 0)]
    yield [*unmarked, is_({"ct": {"key": "direction"}}, "reply"), usual]
    if excluded := _of_version(group.next_hop, group.excluded):
        yield [*unmarked, _among(_field(group, "daddr"), excluded), usual]


def _keep_source(group: PodGroup) -> list[Json]:
    unchanged = {"snat": {"family": _family(group), "addr": _field(group, "saddr")}}
    return [_from_pods(group), _to_internet(group), unchanged]


def _guard(group: PodGroup) -> Iterator[list[Json]]:
    outbound = [_ORIGINAL, _to_internet(group), _among(_original(group, "saddr"), group.addresses)]
    next_hop = {"rt": {"key": "nexthop", "family": _family(group)}}
    if group.held:  # the route and this table change one after the other, and the CNI plugin would masquerade
        yield [*outbound, is_(next_hop, group.next_hop), *_DROP]
        return
    yield [*outbound, _among(_field(group, "saddr"), group.addresses, "!="), *_DROP]
    yield [*outbound, is_(next_hop, group.next_hop, "!="), *_DROP]
    untracked = ct_state("invalid", "untracked")
    yield [_from_pods(group), _to_internet(group), untracked, *_DROP]


def _clash(group: PodGroup) -> list[Json]:
    """Drop a packet from the internet that the kernel has given another port, because it looks like a new connection.

    That happens just after a pool has left, until the agent has copied the entries into `POD_ZONE`.
    """
    return [
        _among(_field(group, "daddr"), group.addresses),
        _among(_field(group, "saddr"), group.usual_route, "!="),
        is_({"ct": {"key": "state"}}, "new", "in"),
        is_({"ct": {"key": "status"}}, "snat", "in"),
        _among(_original(group, "daddr"), group.addresses),
        *_DROP,
    ]


def _merged(mark: int, mask: int) -> Json:
    return {"|": [{"&": [meta("mark"), 0xFFFF_FFFF & ~mask | mark]}, mark]}


def _of_version(like: str, prefixes: Iterable[str]) -> list[str]:
    return [each for each in aggregate(prefixes) if (":" in each) == (":" in like)]


def _family(group: PodGroup) -> str:
    return "ip6" if ":" in group.next_hop else "ip"


def _field(group: PodGroup, name: str) -> Json:
    return {"payload": {"protocol": _family(group), "field": name}}


def _original(group: PodGroup, name: str) -> Json:
    return {"ct": {"key": f"{_family(group)} {name}", "dir": "original"}}


def _among(key: Json, prefixes: Sequence[str], operator: str = "==") -> Json:
    return is_(key, one_of([prefix_of(each) for each in prefixes]), operator)


def _from_pods(group: PodGroup) -> Json:
    return _among(_field(group, "saddr"), group.addresses)


def _to_internet(group: PodGroup) -> Json:
    return _among(_field(group, "daddr"), group.usual_route, "!=")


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
    reply = [is_({"ct": {"key": "direction"}}, "reply"), {"accept": None}]
    from_pods = [[is_(meta("iifname"), device), {"goto": {"target": "pods_held"}}] for device in POD_DEVICES]
    return ruleset_of(
        [chain("pods_hold", "filter", "forward", Priority.FILTER), *regular_chains("pods_held")],
        [*rules("pods_hold", [reply, *from_pods]), *rules("pods_held", _drops(hold))],
    )


def _drops(hold: Hold) -> Iterator[list[Json]]:
    for family in ("ip", "ip6"):
        to_internet = _among_family(family, "daddr", frozenset((*INTERNAL_NETWORKS, *NOT_ROUTED)), "!=")
        if waiting := _among_family(family, "saddr", hold.waiting, "=="):
            yield [*waiting, *to_internet, *_DROP]
        if hold.known is not None:
            yield [*_among_family(family, "saddr", hold.known, "!="), *to_internet, *_DROP]


def _among_family(family: str, field: str, prefixes: frozenset[str], operator: str) -> list[Json]:
    """Build the match for those of `prefixes` that are of this family; none if there is none."""
    listed = [prefix_of(each) for each in aggregate(prefixes) if (":" in each) == (family == "ip6")]
    return [is_({"payload": {"protocol": family, "field": field}}, one_of(listed), operator)] if listed else []
