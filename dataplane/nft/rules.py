"""Builds rule sets for the nftables table ``inet bgplb``, and its marking, probe DNAT and MSS rules. No I/O.

A rule set is the text between a table's braces: its maps and chains, with one rule to a line. The chains here, in the
order in which a packet meets them:

``prerouting``   connections that come in through an edge's tunnel are given that edge's connection mark; replies
                 (``ct direction reply`` only: in the original direction the request would be sent back into the tunnel)
                 get it copied to the packet, where a policy rule reads it; TCP MSS is clamped
``probe``        the probe's address is translated to the responder behind the forwarding path
``output``       the same copy for locally generated replies
``postrouting``  TCP MSS is clamped
``to_self_*``    a reply to one of the gateway's own connections is routed into the tunnel, and not delivered locally

Only SYN packets enter the ``clamp`` chains. An edge clamps in ``forward`` alone, which WireGuard's own packets skip.
A rule that is joined to ``prerouting`` sees no replies.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from typing import NamedTuple

from dataplane.nft.matches import by_family, destination, masked, nat, set_bits
from dataplane.nft.syntax import interfaces, one_of, quoted, rule
from fsm.numbers import Dnat, NftTable, Priority
from fsm.records.outbound import INTERNAL_NETWORKS

TABLE = NftTable.MAIN
FAMILY = "inet"

_TCP_IP_HEADERS = {"ipv4": 40, "ipv6": 60}
_NOT_LOCAL = "fd62:6770:6c62::fd"
"""Stands in for a destination while the packet is routed. No packet leaves with it."""


class Chain(NamedTuple):
    name: str
    rules: Sequence[str]
    hook: str = ""
    """A base chain's declaration. Its policy is to accept."""


def base_chain(name: str, kind: str, hook: str, priority: int, rules: Sequence[str]) -> Chain:
    return Chain(name, rules, f"type {kind} hook {hook} priority {priority};")


class Map(NamedTuple):
    """A rule has the `lookup`, and its rule set the `declaration`. See `dataplane.nft.program` for why it is named."""

    lookup: str
    declaration: str

    @classmethod
    def of(cls, key: str, result: str, pairs: Iterable[tuple[str | int, str | int]]) -> Map:
        """`result` is any expression of the values' type. Equal maps get one name."""
        elements = ", ".join(f"{given} : {found}" for given, found in pairs)
        body = f"typeof {key} : {result}; elements = {{ {elements} }};"
        name = f"map_{sha256(body.encode()).hexdigest()[:12]}"
        return cls(f"{key} map @{name}", f"map {name} {{ {body} }}")


def ruleset_of(*chains: Chain, maps: Iterable[Map] = ()) -> str:
    return _text((each.declaration for each in maps), chains)


def _text(declarations: Iterable[str], chains: Iterable[Chain]) -> str:
    lines = sorted(set(declarations))
    for chain in chains:
        lines.append("\n\t".join((f"chain {chain.name} {{", *filter(None, (chain.hook,)), *chain.rules)))
        lines.append("}")
    return "\n".join((*lines, ""))


class Outline(NamedTuple):
    """The parts of a rule set: its maps' declarations and, by chain, the rest. It is shared, so it must not change."""

    maps: list[str]
    hooks: dict[str, str]
    rules: dict[str, list[str]]


@lru_cache(maxsize=32)  # of the parts of an agent's table, few change at a time
def outline_of(ruleset: str) -> Outline:
    maps, *chains = f"\n{ruleset}".split("\nchain ")
    outline = Outline(list(filter(None, maps.split("\n"))), {}, {})
    for chain in chains:
        head, *lines = chain.rpartition("\n}")[0].split("\n\t")
        name = head.removesuffix(" {")
        outline.hooks[name] = lines.pop(0) if lines and lines[0].startswith("type ") else ""
        outline.rules[name] = lines
    return outline


def assembled(hooks: Mapping[str, str], parts: Sequence[Outline]) -> str:
    """Return the rule set that has the chains in `hooks`, with the rules and maps of all `parts`."""
    chains = (
        Chain(name, [line for part in parts for line in part.rules.get(name, ())], hook) for name, hook in hooks.items()
    )
    return _text((declaration for part in parts for declaration in part.maps), chains)


def joined(*rulesets: str | None) -> str | None:
    """Join rule sets, whose rules keep their order in a shared chain. Returns None if all are None."""
    if len(given := [each for each in rulesets if each is not None]) < 2:
        return given[0] if given else None
    parts = [outline_of(each) for each in given]
    return assembled({name: hook for part in parts for name, hook in part.hooks.items()}, parts)


@dataclass(frozen=True)
class MarkedTunnel:
    """A tunnel interface towards one edge, and the mark (within the mask, not 0) of connections through it."""

    device: str
    mark: int


@dataclass(frozen=True)
class GatewayRules:
    """A gateway's ruleset. ``mask`` selects our bits of the packet and connection marks; others are preserved.

    ``mtu`` is the tunnel MTU. ``probe`` maps each probe address to the responder's address. Raises ValueError for a
    duplicate mark or one outside the mask.

    Replies from the prefixes `direct` get `usual_mark` if their client has not come through a tunnel. The gateway can
    itself be a client of the IPv6 prefixes `mapped`, through an edge, from its addresses in `lan_subnets`.
    """

    tunnels: tuple[MarkedTunnel, ...]
    mask: int
    mtu: int
    probe: Mapping[str, str] = field(default_factory=dict)
    direct: tuple[str, ...] = ()
    usual_mark: int = 0
    mapped: tuple[str, ...] = ()
    lan_subnets: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        marks = [tunnel.mark for tunnel in self.tunnels]
        if any(mark == 0 or mark & ~self.mask for mark in marks):
            raise ValueError(f"marks {marks} must be non-zero and lie within the mask {self.mask:#x}")
        if len(set(marks)) != len(marks):
            raise ValueError(f"marks {marks} must differ: one per edge")

    def ruleset(self) -> str:
        devices = [tunnel.device for tunnel in self.tunnels]
        replies = [*map(self._copy_rule, self.tunnels), *self._direct_replies()]
        prerouting = [
            *_clamp_on("iifname", devices),
            *(f"{reply} accept" for reply in replies),
            "ct direction reply accept",  # also most of WireGuard's own packets
            *map(self._mark_rule, self.tunnels),
        ]
        probe = [
            f"iifname {quoted(device)} {destination(address)} {nat('dnat', inside)}"
            for address, inside in sorted(self.probe.items())
            for device in devices
        ]
        ruleset = ruleset_of(
            base_chain("prerouting", "filter", "prerouting", Priority.MARKS, prerouting),
            base_chain("probe", "nat", "prerouting", Dnat.FORWARDS, probe),
            base_chain("output", "route", "output", Priority.MARKS, replies),
            last_chain(_clamp_on("oifname", devices)),
            _clamp(self.mtu),
        )
        return joined(ruleset, self._replies_to_self()) or ruleset

    def _replies_to_self(self) -> str | None:
        """Without a NAT at home, the gateway's request to an edge's IPv6 address returns with its own source.

        Only the edge can give the reply that address, but the kernel's rule for local addresses precedes all others. So
        the reply has another destination while it is routed, and conntrack then supplies the real one.
        """
        pools, lan = by_family(self.mapped).get("ip6"), by_family(self.lan_subnets).get("ip6")
        if not (pools and lan and self.tunnels):
            return None
        marks = one_of(map(hex, sorted(tunnel.mark for tunnel in self.tunnels)))
        hide = rule(
            f"ip6 daddr {lan} ct direction reply {masked('ct mark', self.mask)} == {marks}",
            f"ct original ip6 daddr {pools} fib daddr type local",
            f"ip6 daddr set {_NOT_LOCAL}",
        )
        return ruleset_of(
            base_chain("to_self_forwarded", "filter", "prerouting", Priority.REPLIES_TO_SELF, [hide]),
            base_chain("to_self_local", "route", "output", Priority.REPLIES_TO_SELF, [hide]),
            last_chain([f"ip6 daddr {_NOT_LOCAL} ip6 daddr set ct original ip6 saddr"]),
        )

    def _copy_rule(self, tunnel: MarkedTunnel) -> str:
        of_tunnel = f"{masked('ct mark', self.mask)} == {tunnel.mark:#x}"
        return f"ct direction reply {of_tunnel} {set_bits('meta mark', tunnel.mark, self.mask)}"

    def _direct_replies(self) -> Iterator[str]:
        """A connection that began during a flush has no mark either.

        So IPv4 clients on the internet are left out: a reply through the home router's NAT would show its address.
        """
        unmarked = f"ct direction reply {masked('ct mark', self.mask)} == 0"
        release = set_bits("meta mark", self.usual_mark, self.mask)
        for ip, pools in by_family(self.direct).items():
            clients = f"ct original ip saddr {by_family(INTERNAL_NETWORKS)[ip]}" if ip == "ip" else ""
            yield rule(unmarked, f"ct original {ip} daddr {pools}", clients, release)

    def _mark_rule(self, tunnel: MarkedTunnel) -> str:
        # Compared with our mark, not with `ct state new`: connections that were there before the rules, or that have
        # moved here from another edge, are marked by their next packet.
        tests = [f"iifname {quoted(tunnel.device)}", f"{masked('ct mark', self.mask)} != {tunnel.mark:#x}"]
        if len(self.tunnels) == 1:  # nearly all requests then have the mark, which is cheaper to compare than a name
            tests.reverse()
        return rule(*tests, set_bits("ct mark", tunnel.mark, self.mask))


@dataclass(frozen=True)
class EdgeRules:
    """An edge's ruleset: TCP MSS clamping to the `mtu` of its tunnels."""

    tunnels: tuple[str, ...]
    mtu: int

    def ruleset(self) -> str:
        directions = ("oifname", "iifname") if self.tunnels else ()
        sides = [f"{direction} {interfaces(self.tunnels)} goto clamp" for direction in directions]
        return ruleset_of(
            base_chain("forward", "filter", "forward", Priority.MANGLE, ["tcp flags syn jump clamp_tunnels"]),
            Chain("clamp_tunnels", sides),
            _clamp(self.mtu),
        )


def last_chain(rules: Sequence[str]) -> Chain:
    """Build a gateway's chain ``postrouting``. Several rule sets share it, so no rule in it may accept."""
    return base_chain("postrouting", "filter", "postrouting", Priority.GUARDS, rules)


def _clamp_on(direction: str, devices: Sequence[str]) -> list[str]:
    """Build the rule that sends SYN packets on `devices` to the chain ``clamp``, if there are any devices."""
    return [f"tcp flags syn {direction} {interfaces(devices)} jump clamp"] if devices else []


def _clamp(mtu: int) -> Chain:
    """Build the chain that clamps the MSS to fit `mtu`. A smaller MSS is never raised."""
    sizes = {family: mtu - headers for family, headers in _TCP_IP_HEADERS.items()}
    rules = [f"meta nfproto {family} tcp option maxseg size set {size} return" for family, size in sizes.items()]
    return Chain("clamp", rules)
