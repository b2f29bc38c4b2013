"""Builds the marking, probe DNAT and MSS rules of the nftables table ``inet bgplb``. No I/O.

A rule set is held as the JSON objects that ``nft -j list table`` would print for it (libnftables-json(5)), so that what
should be there and what is there compare as text. Chains, in the order in which a packet meets them:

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

import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from msgspec import Raw, Struct
from msgspec.json import decode

from fsm.numbers import Dnat, NftTable, Priority
from fsm.records.outbound import INTERNAL_NETWORKS

TABLE = NftTable.MAIN
FAMILY = "inet"

_TCP_IP_HEADERS = {"ipv4": 40, "ipv6": 60}
MANGLE = Priority.MANGLE
_ALL_BITS = 0xFFFFFFFF
_PROTOCOL_NUMBERS = {"icmp": 1, "tcp": 6, "udp": 17, "icmpv6": 58, "ipv6-icmp": 58, "sctp": 132}

_NOT_LOCAL = "fd62:6770:6c62::fd"
"""Stands in for a destination while the packet is routed. No packet leaves with it."""

Json = dict[str, Any]
_ACCEPT: Json = {"accept": None}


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
        replies = [*(_copy_mark(tunnel.mark, self.mask) for tunnel in self.tunnels), *self._direct_replies()]
        requests = [self._mark_rule(tunnel) for tunnel in self.tunnels]
        no_request = [is_(_ct("direction"), "reply"), _ACCEPT]  # also most of WireGuard's own packets
        prerouting = [*_clamp_on("iifname", devices), *([*each, _ACCEPT] for each in replies), no_request, *requests]
        ruleset = _render(
            [
                chain("prerouting", "filter", "prerouting", Priority.MARKS),
                chain("probe", "nat", "prerouting", Dnat.FORWARDS),
                chain("output", "route", "output", Priority.MARKS),
                last_chain(),
                *regular_chains("clamp"),
                *rules("prerouting", prerouting),
                *rules("probe", self._probe_rules(devices)),
                *rules("output", replies),
                *rules("postrouting", _clamp_on("oifname", devices)),
                *rules("clamp", _clamp(self.mtu)),
            ]
        )
        return joined(ruleset, self._replies_to_self()) or ruleset

    def _replies_to_self(self) -> str | None:
        """Without a NAT at home, the gateway's request to an edge's IPv6 address returns with its own source.

        Only the edge can give the reply that address, but the kernel's rule for local addresses precedes all others. So
        the reply has another destination while it is routed, and conntrack then supplies the real one.
        """
        pools, lan = _prefix_set(self.mapped, 6), _prefix_set(self.lan_subnets, 6)
        if not (pools and lan and self.tunnels):
            return None
        destination = {"payload": {"protocol": "ip6", "field": "daddr"}}
        marks = sorted(tunnel.mark for tunnel in self.tunnels)
        hide = [
            is_(destination, lan),
            is_(_ct("direction"), "reply"),
            is_(_masked(_ct("mark"), self.mask), {"set": marks} if len(marks) > 1 else marks[0]),
            is_({"ct": {"key": "ip6 daddr", "dir": "original"}}, pools),
            is_({"fib": {"result": "type", "flags": ["daddr"]}}, "local"),
            _mangle(destination, _NOT_LOCAL),
        ]
        restore = [is_(destination, _NOT_LOCAL), _mangle(destination, {"ct": {"key": "ip6 saddr", "dir": "original"}})]
        chains = [
            chain("to_self_forwarded", "filter", "prerouting", Priority.REPLIES_TO_SELF),
            chain("to_self_local", "route", "output", Priority.REPLIES_TO_SELF),
            last_chain(),
        ]
        hiding = [*rules("to_self_forwarded", [hide]), *rules("to_self_local", [hide])]
        return ruleset_of(chains, [*hiding, *rules("postrouting", [restore])])

    def _direct_replies(self) -> Iterator[list[Json]]:
        """A connection that began during a flush has no mark either.

        So IPv4 clients on the internet are left out: a reply through the home router's NAT would show its address.
        """
        unmarked = [is_(_ct("direction"), "reply"), is_(_masked(_ct("mark"), self.mask), 0)]
        release = _mangle(meta("mark"), _merge(meta("mark"), self.usual_mark, self.mask))
        internal = [is_({"ct": {"key": "ip saddr", "dir": "original"}}, _prefix_set(INTERNAL_NETWORKS, 4))]
        for version, key, clients in ((4, "ip daddr", internal), (6, "ip6 daddr", [])):
            if pools := _prefix_set(self.direct, version):
                yield [*unmarked, is_({"ct": {"key": key, "dir": "original"}}, pools), *clients, release]

    def _mark_rule(self, tunnel: MarkedTunnel) -> list[Json]:
        # Compared with our mark, not with `ct state new`: connections that were there before the rules, or that have
        # moved here from another edge, are marked by their next packet.
        tests = [is_(meta("iifname"), tunnel.device), is_(_masked(_ct("mark"), self.mask), tunnel.mark, "!=")]
        if len(self.tunnels) == 1:  # nearly all requests then have the mark, which is cheaper to compare than a name
            tests.reverse()
        return [*tests, _mangle(_ct("mark"), _merge(_ct("mark"), tunnel.mark, self.mask))]

    def _probe_rules(self, devices: list[str]) -> list[list[Json]]:
        rules: list[list[Json]] = []
        for address, inside in sorted(self.probe.items()):
            protocol = "ip" if ip_address(address).version == 4 else "ip6"
            to_probe = is_({"payload": {"protocol": protocol, "field": "daddr"}}, address)
            dnat = {"dnat": {"family": protocol, "addr": inside}}
            rules += [[is_(meta("iifname"), device), to_probe, dnat] for device in devices]
        return rules


@dataclass(frozen=True)
class EdgeRules:
    """An edge's ruleset: TCP MSS clamping to the `mtu` of its tunnels."""

    tunnels: tuple[str, ...]
    mtu: int

    def ruleset(self) -> str:
        directions = ("oifname", "iifname") if self.tunnels else ()
        sides = [[_on(direction, self.tunnels), {"goto": {"target": "clamp"}}] for direction in directions]
        return _render(
            [
                chain("forward", "filter", "forward", MANGLE),
                *regular_chains("clamp_tunnels", "clamp"),
                *rules("forward", [_if_syn("clamp_tunnels")]),
                *rules("clamp_tunnels", sides),
                *rules("clamp", _clamp(self.mtu)),
            ]
        )


def last_chain() -> Json:
    """Build a gateway's chain ``postrouting``. Several rule sets share it, so no rule in it may accept."""
    return chain("postrouting", "filter", "postrouting", Priority.GUARDS)


def normalise(listing: str) -> str:
    """Return the output of ``nft -j list table inet bgplb`` without handles, versions and counts, for comparison."""
    objects = json.loads(listing)["nftables"]
    return _render([_without_handles(item) for item in objects if "metainfo" not in item and "table" not in item])


def parts_of(ruleset: str) -> tuple[dict[str, Json], list[Json]]:
    """Split an nftables JSON rule set into (chains by name, list of rules)."""
    objects = json.loads(ruleset)["nftables"]
    chains = {item["chain"]["name"]: item for item in objects if "chain" in item}
    return chains, [item for item in objects if "rule" in item]


class Outline(NamedTuple):
    """A rule set whose rules stay text: parsing thousands of them would take longer than loading a change.

    It is shared, and must not be changed.
    """

    chains: dict[str, Json]
    rules: dict[str, list[str]]
    """By chain."""


class _Rule(Struct):
    chain: str


class _Item(Struct):
    chain: Json | None = None
    rule: _Rule | None = None


@lru_cache(maxsize=32)  # of the parts of an agent's table, few change at a time
def outline_of(ruleset: str) -> Outline:
    outline = Outline({}, {})
    for text in decode(ruleset, type=dict[str, list[Raw]])["nftables"]:
        item = decode(text, type=_Item)
        if item.rule:
            outline.rules.setdefault(item.rule.chain, []).append(str(text, "utf-8"))
        elif item.chain:
            outline.chains[item.chain["name"]] = {"chain": item.chain}
    return outline


def assembled(chains: Collection[Json], parts: Sequence[Outline]) -> str:
    """Return what `ruleset_of` would for these chains and the rules of all `parts`."""
    texts = [json.dumps(item, sort_keys=True) for item in chains]
    texts += (text for item in chains for part in parts for text in part.rules.get(item["chain"]["name"], ()))
    return f'{{"nftables": [{", ".join(texts)}]}}'


def ruleset_of(chains: Iterable[Json], rules: Iterable[Json]) -> str:
    """Assemble chains and rules into normalised JSON, keeping the order of the rules within each chain."""
    chains = list(chains)
    order = [item["chain"]["name"] for item in chains]
    return _render([*chains, *sorted(rules, key=lambda item: order.index(item["rule"]["chain"]))])


def joined(*rulesets: str | None) -> str | None:
    """Join rule sets, whose rules keep their order in a shared chain. Returns None if all are None."""
    if len(given := [each for each in rulesets if each is not None]) < 2:
        return given[0] if given else None
    parts = [outline_of(each) for each in given]
    chains = {name: item for part in parts for name, item in part.chains.items()}
    return assembled(chains.values(), parts)


def transaction(ruleset: str | None) -> str:
    """Build the JSON transaction that atomically replaces the table with `ruleset`, or deletes it if None.

    The table is added first, so that deleting it cannot fail. Existing marks and NAT bindings are in conntrack and
    survive the replacement.
    """
    table = {"family": FAMILY, "name": TABLE}
    commands: list[Json] = [{"add": {"table": table}}, {"delete": {"table": table}}]
    if ruleset is not None:
        commands.append({"add": {"table": table}})
        commands.extend({"add": item} for item in json.loads(ruleset)["nftables"])
    return json.dumps({"nftables": commands})


def _render(objects: list[Json]) -> str:
    return json.dumps({"nftables": objects}, sort_keys=True)


def _without_handles(item: Any) -> Any:
    if isinstance(item, dict):
        if isinstance(item.get("counter"), dict):
            item = {**item, "counter": None}
        if item.get("left") == meta("l4proto"):
            item = {**item, "right": _numbered(item["right"])}
        return {key: _without_handles(value) for key, value in item.items() if key != "handle"}
    if isinstance(item, list):
        return [_without_handles(value) for value in item]
    return item


def chain(name: str, kind: str, hook: str, priority: int) -> Json:
    """Build a base chain with policy accept."""
    fields = {"family": FAMILY, "table": TABLE, "name": name, "type": kind, "hook": hook, "prio": priority}
    return {"chain": {**fields, "policy": "accept"}}


def rules(name: str, given: Iterable[list[Json]]) -> list[Json]:
    return [{"rule": {"family": FAMILY, "table": TABLE, "chain": name, "expr": expressions}} for expressions in given]


def regular_chains(*names: str) -> list[Json]:
    return [{"chain": {"family": FAMILY, "table": TABLE, "name": name}} for name in names]


def _on(direction: str, devices: Sequence[str]) -> Json:
    return is_(meta(direction), devices[0] if len(devices) == 1 else {"set": sorted(devices)})


def _if_syn(target: str, *matches: Json) -> list[Json]:
    syn = is_({"payload": {"protocol": "tcp", "field": "flags"}}, "syn", "in")
    return [syn, *matches, {"jump": {"target": target}}]


def _clamp_on(direction: str, devices: Sequence[str]) -> list[list[Json]]:
    """Build the rule that sends SYN packets on `devices` to the chain ``clamp``, if there are any devices."""
    return [_if_syn("clamp", _on(direction, devices))] if devices else []


def _clamp(mtu: int) -> list[list[Json]]:
    """Build rules that clamp the MSS to fit `mtu`. A smaller MSS is never raised."""
    mss = {"tcp option": {"name": "maxseg", "field": "size"}}
    return [
        [is_(meta("nfproto"), family), _mangle(mss, mtu - headers), {"return": None}]
        for family, headers in _TCP_IP_HEADERS.items()
    ]


def _prefix_set(prefixes: Iterable[str], version: int) -> object:
    """Return the operand for those of one IP version, or None. nft lists a set of one as that element."""
    operands = [prefix_of(each) for each in prefixes if (":" in each) == (version == 6)]
    return {"set": operands} if len(operands) > 1 else next(iter(operands), None)


def _copy_mark(mark: int, mask: int) -> list[Json]:
    return [
        is_(_ct("direction"), "reply"),
        is_(_masked(_ct("mark"), mask), mark),
        _mangle(meta("mark"), _merge(meta("mark"), mark, mask)),
    ]


def _masked(key: Json, mask: int) -> Json:
    return key if mask == _ALL_BITS else {"&": [key, mask]}


def _merge(key: Json, mark: int, mask: int) -> Json | int:
    """Build an nft expression that is `key` with its bits under `mask` replaced by `mark`."""
    if mask == _ALL_BITS:
        return mark
    # nft folds (key & ~mask) | mark into this equal form, and lists it so.
    return {"|": [{"&": [key, (_ALL_BITS & ~mask) | mark]}, mark]}


def prefix_of(text: str) -> Any:
    """Build the nft operand for a prefix. A host prefix becomes a plain address."""
    net = ip_network(text)
    is_host = net.prefixlen == net.max_prefixlen
    return str(net.network_address) if is_host else {"prefix": {"addr": str(net.network_address), "len": net.prefixlen}}


def meta(key: str) -> Json:
    return {"meta": {"key": key}}


def _ct(key: str) -> Json:
    return {"ct": {"key": key}}


def is_(left: Json, right: object, operator: str = "==") -> Json:
    return {"match": {"op": operator, "left": left, "right": _numbered(right) if left == meta("l4proto") else right}}


def _numbered(protocols: object) -> object:
    """Replace protocol names by numbers. nft reads and prints names by /etc/protocols, which a minimal host lacks."""
    if isinstance(protocols, dict) and "set" in protocols:
        return {"set": [_numbered(each) for each in protocols["set"]]}
    return _PROTOCOL_NUMBERS.get(protocols, protocols) if isinstance(protocols, str) else protocols


def _mangle(key: Json, value: object) -> Json:
    return {"mangle": {"key": key, "value": value}}
