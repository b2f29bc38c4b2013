"""The chains of the table ``inet bgplb`` that limit what a peer can reach through a tunnel. No I/O.

``tunnel_in`` runs after conntrack and before any DNAT. There a request still has its original destination, whether
it is tracked or not, and one chain covers both forwarding and local delivery. The ``targets`` chains run after routing,
and see the final destination, as does an edge's ``tunnel_out``. The last rule of ``tunnel_in``, ``tunnel_out`` and
``targets`` counts and drops.

Every packet of the host pays for each base chain, so the filters share ``prerouting`` and ``forward`` with
`dataplane.nft.rules`. They end the chain for a packet, and must therefore be joined after those rules.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

from dataplane.nft.matches import (
    NOT_OPENING,
    OPENING,
    destination_ports,
    family,
)
from dataplane.nft.rules import Chain, base_chain, ruleset_of
from dataplane.nft.syntax import address, interfaces, one_of, quoted, rule
from fsm.numbers import Priority
from fsm.overlap import intersects, span
from fsm.records.outbound import INTERNAL_NETWORKS
from fsm.targets import Target

NOT_INTERNET = (
    *INTERNAL_NETWORKS,
    *("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/127", "fe80::/10", "ff00::/8"),
    *("168.63.129.16/32", "192.0.0.0/24"),  # cloud metadata services outside the link-local range
)
"""Destinations to which an edge lets a gateway send only replies."""
FIRST_CLIENT_PORT = 1024
"""Without conntrack, a UDP datagram counts as a reply if it goes to this port or a higher one."""
_REFUSE = "counter drop"
_ICMP_ERRORS = {
    "icmp": ["destination-unreachable", "time-exceeded", "parameter-problem"],
    "icmpv6": ["destination-unreachable", "packet-too-big", "time-exceeded", "parameter-problem"],
}
_ICMP_REPLIES = {"icmp": ["echo-reply", *_ICMP_ERRORS["icmp"]], "icmpv6": [*_ICMP_ERRORS["icmpv6"], "echo-reply"]}


@dataclass(frozen=True)
class TunnelEnds:
    """A host's tunnel interfaces, its addresses on them, and the ports of the protocols that run between the ends."""

    devices: Sequence[str]
    addresses: Sequence[str]
    bgp_port: int
    udp_ports: Sequence[int]


def gateway_filter(ends: TunnelEnds, destinations: Collection[str], translated: Iterable[str] = ()) -> str:
    """Render the rules that admit from a gateway's tunnels only tunnel traffic, replies, and `destinations`.

    `translated` matches the requests whose destination a BPF program has replaced before these rules see them.
    """
    admitted = [f"{match} accept" for match in (*_addresses("daddr", destinations), *translated)]
    entry = f"ct state invalid,new,untracked iifname {interfaces(ends.devices)} goto tunnel_in"
    return ruleset_of(
        base_chain("prerouting", "filter", "prerouting", Priority.MARKS, [entry]),
        Chain("tunnel_in", [*admitted, *_to_ends(ends, "tunnel_ends"), _REFUSE]),
        Chain("tunnel_ends", _gateway_end(ends)),
    )


def edge_filter(
    ends: TunnelEnds,
    peers: Collection[str],
    pools: Collection[str],
    allowed: Collection[str] = (),
    isolated: bool = False,
) -> str:
    """Render an edge's rules, which need no conntrack.

    Replies and tunnel traffic pass, and so does all traffic to `pools` and `allowed`. Other packets pass only from a
    pool address to the internet. WireGuard admits no source but pool addresses and `peers`, the gateways' own
    addresses. Packets from those leave the tunnels only for `allowed`, or as ICMP errors, such as "packet too big".

    `isolated` gateways reach each other only as the internet does: not at `peers`, nor at a private pool address,
    where no allow-list applies.
    """
    tunnels = interfaces(ends.devices)
    # These cover nearly all packets, including WireGuard's own, and cost less than looking up the interface.
    common = [f"{NOT_OPENING} accept", f"udp dport >= {FIRST_CLIENT_PORT} accept"]
    # Later fragments have no ports, and are useless without the first.
    replies = [*_icmp(_ICMP_REPLIES), "ip frag-off & 0x1fff != 0 accept", "frag frag-off != 0 accept"]
    closed = (*_addresses("daddr", (*NOT_INTERNET, *ends.addresses)), *_addresses("saddr", peers))
    admitted = [f"{match} accept" for match in _addresses("daddr", (*pools, *allowed))]
    exempt = [f"{match} accept" for match in _addresses("daddr", allowed)]
    private = (each for each in pools if any(intersects(span(each), span(x)) for x in NOT_INTERNET))
    inner = _addresses("daddr", (*peers, *private)) if isolated else ()
    between = [f"{match} iifname {tunnels} goto tunnel_between" for match in inner]
    entry = [*between, *common, f"iifname {tunnels} goto tunnel_sort"]
    from_peers = _addresses("saddr", peers, apart_from=pools)
    leaving = [f"{match} iifname {tunnels} oifname != {tunnels} goto tunnel_out" for match in from_peers]
    return ruleset_of(
        *([Chain("tunnel_between", [*exempt, _REFUSE])] if between else ()),
        base_chain("tunnel_filter", "filter", "prerouting", Priority.TUNNEL_FILTER, entry),
        base_chain("forward", "filter", "forward", Priority.MANGLE, leaving),
        Chain("tunnel_sort", [*replies, *(f"{match} goto tunnel_in" for match in closed)]),
        Chain("tunnel_in", [*_to_ends(ends, "tunnel_ends"), *admitted, _REFUSE]),
        Chain("tunnel_ends", [f"tcp dport {ends.bgp_port} accept", *_common_end(ends)]),
        Chain("tunnel_out", [*_icmp(_ICMP_ERRORS), *exempt, _REFUSE]),
    )


def closed_filter(prefixes: Collection[str]) -> str | None:
    """Render the rules by which an edge forwards nothing to `prefixes`, also from a mapped port.

    They drop instead of rejecting, so that a client's next retransmission can succeed. The edge's own probes pass.
    """
    drops = [f"{match} {_REFUSE}" for match in _addresses("daddr", prefixes)]
    return ruleset_of(base_chain("closed", "filter", "forward", Priority.MANGLE, drops)) if drops else None


def target_filter(ends: TunnelEnds, responder_device: str, targets: Sequence[Target]) -> str:
    """Render the rules that let requests from the tunnels and from the health checks reach only `targets`.

    Requests of established connections are checked too, so that a shorter list ends those that it no longer allows.
    """
    checks = f"iifname {quoted(responder_device)}"
    filtered = f"iifname {interfaces((*ends.devices, responder_device))}"
    last = f"{filtered} goto targets"
    entry = [
        f"ct direction reply {OPENING} {last}",  # a conntrack sync peer can plant an entry that makes it a reply
        "ct direction reply accept",
        *(f"ct state related {reply}" for reply in _icmp(_ICMP_REPLIES)),
    ]
    discovery = f"{checks} icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept"
    local = [line for target in targets if not target.prefix for line in _target_rules(target, checks)]
    remote = [line for target in targets if target.prefix for line in _target_rules(target, checks)]
    own = [f"{filtered} {jump}" for jump in _to_ends(ends, "targets_ends")]
    forwarded = [*entry, f"oifname {quoted(responder_device)} accept", last]
    return ruleset_of(
        base_chain("targets_forward", "filter", "forward", Priority.FILTER, forwarded),
        base_chain("targets_input", "filter", "input", Priority.FILTER, [*entry, discovery, *own, *local, last]),
        Chain("targets", [*remote, _REFUSE]),
        Chain("targets_ends", _gateway_end(ends)),
    )


def _target_rules(target: Target, checks: str) -> Iterator[str]:
    host = list(_addresses("daddr", [target.prefix] if target.prefix else []))
    if not target.protocol and target.ports is None:
        yield rule(*host, "accept")
        return
    first, last = (target.ports[0], target.ports[-1]) if target.ports else (1, 65535)
    for protocol in (target.protocol,) if target.protocol else ("tcp", "udp"):
        yield rule(*host, destination_ports(protocol, first, last), "accept")
    for protocol in ("icmp", "icmpv6"):
        if not target.prefix or (":" in target.prefix) == (protocol == "icmpv6"):
            yield rule(checks, *host, f"{protocol} type echo-request accept")


def _icmp(accepted: Mapping[str, Sequence[str]]) -> list[str]:
    return [f"{protocol} type {one_of(types)} accept" for protocol, types in accepted.items()]


def _gateway_end(ends: TunnelEnds) -> list[str]:
    # The gateway opens the BGP session. This keeps it up if conntrack has lost its entry.
    return [f"tcp sport {ends.bgp_port} {NOT_OPENING} accept", *_common_end(ends)]


def _common_end(ends: TunnelEnds) -> list[str]:
    pings = (f"{protocol} type echo-request accept" for protocol in ("icmp", "icmpv6"))
    return [f"udp dport {one_of(sorted(ends.udp_ports))} accept", *pings]


def _to_ends(ends: TunnelEnds, target: str) -> list[str]:
    return [f"{match} jump {target}" for match in _addresses("daddr", ends.addresses)]


def _addresses(side: str, prefixes: Iterable[str], apart_from: Iterable[str] | None = None) -> Iterator[str]:
    """Yield one match for each IP version in `prefixes`. Neighbours are joined.

    With `apart_from`, a match need only tell `prefixes` from those, and also joins across gaps that have none of them.
    A single range costs a third of a lookup among several.
    """
    ranges: dict[int, list[list[int]]] = {}
    others = None if apart_from is None else list(map(span, apart_from))

    def is_free(version: int, below: int, above: int) -> bool:
        return others is not None and not any(v == version and x < above and y > below for v, x, y in others)

    for version, first, last in sorted(map(span, prefixes)):
        joined = ranges.setdefault(version, [])
        if joined and (first <= joined[-1][1] + 1 or is_free(version, joined[-1][1], first)):
            joined[-1][1] = max(joined[-1][1], last)
        else:
            joined.append([first, last])
    for version, joined in ranges.items():
        yield f"{family(version)} {side} {one_of(_interval(version, first, last) for first, last in joined)}"


def _interval(version: int, first: int, last: int) -> str:
    kind, width = (IPv4Address, 32) if version == 4 else (IPv6Address, 128)
    size = last - first + 1
    if size.bit_count() == 1 and first % size == 0:
        return address(f"{kind(first)}/{width + 1 - size.bit_length()}")
    return f"{address(str(kind(first)))}-{address(str(kind(last)))}"
