"""Finds foreign nftables rules that interfere with a gateway's marks, by analysing nft's JSON listing. No I/O.

A gateway marks connections from an edge's tunnel and copies the mark to *replies* only. A foreign rule that copies
connection marks to every packet, often left from an older setup, sends requests back into the tunnel. One that sets our
mark on other connections diverts their replies into it.

For iptables rules, the JSON has the names of matches and targets but not their arguments. Such a rule is only a
suspect; the probes show whether it does harm.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from operator import and_, or_
from typing import Any

from dataplane.host.distribution import shell_name
from dataplane.nft.rules import FAMILY, TABLE

ALL_BITS = 0xFFFFFFFF
CT_MARK, META_MARK = {"ct": {"key": "mark"}}, {"meta": {"key": "mark"}}
Json = dict[str, Any]


def copied_bits(value: object, mark: Json = CT_MARK) -> int:
    """Return the mask of the bits of `mark` that propagate into an nft expression."""
    if value == mark:
        return ALL_BITS
    if isinstance(value, dict):
        for operator in ("&", "|", "^"):
            if operator in value:
                operands = value[operator]  # nft 1.1 lists a chain of one operator as one list
                masks = [each for each in operands if operator == "&" and isinstance(each, int)]
                return reduce(and_, masks, reduce(or_, (copied_bits(each, mark) for each in operands)))
        return ALL_BITS if json.dumps(mark) in json.dumps(value) else 0
    return 0


def constant_bits(value: object) -> int:
    """Return the mark bits that an nft expression always sets: its integer constants, combined by bitwise OR."""
    if isinstance(value, int):
        return value
    if isinstance(value, dict) and "|" in value:
        return reduce(or_, map(constant_bits, value["|"]))
    return 0


_CONNMARK = "is an iptables -j CONNMARK rule that applies to requests as well as replies"


@dataclass(frozen=True, order=True)
class ForeignRule:
    """Another program's nft rule that conflicts with bgplb's fwmarks. `effect` describes its effect, for messages."""

    family: str
    table: str
    chain: str
    handle: int
    effect: str

    @property
    def certain(self) -> bool:
        """Whether the rule provably affects our mark bits, unlike an iptables rule whose arguments are unknown."""
        return self.effect != _CONNMARK

    @property
    def description(self) -> str:
        return f"rule {self.handle} of chain {self.chain} in nft table {self.family} {self.table} {self.effect}"

    @property
    def removal(self) -> str:
        """The nft command that deletes the rule."""
        return f"{shell_name('nft')} delete rule {self.family} {self.table} {self.chain} handle {self.handle}"


@dataclass(frozen=True)
class MarkUsage:
    """bgplb's connection marks, their mask and its tunnel interfaces, for finding conflicts with other nft rules."""

    marks: frozenset[int]
    mask: int
    devices: frozenset[str]


def find_conflicts(listing: str, ours: MarkUsage) -> tuple[ForeignRule, ...]:
    """Return the rules in ``nft -j list ruleset`` that conflict with `ours`, sorted.

    It checks foreign prerouting chains, and all regular chains in their tables, since any may be a jump target.
    """
    if "CONNMARK" not in listing and '"ct"' not in listing:
        return ()  # skip parsing a ruleset that may be large
    objects = json.loads(listing)["nftables"]
    entered = _entered_chains([item["chain"] for item in objects if "chain" in item])
    conflicts = []
    for rule in (item["rule"] for item in objects if "rule" in item):
        if (rule["family"], rule["table"], rule["chain"]) in entered:
            conflict = _conflict(rule["expr"], ours)
            if conflict:
                conflicts.append(ForeignRule(rule["family"], rule["table"], rule["chain"], rule["handle"], conflict))
    return tuple(sorted(conflicts))


def _entered_chains(chains: list[Json]) -> set[tuple[str, str, str]]:
    tables = {(c["family"], c["table"]) for c in chains if c.get("hook") == "prerouting"} - {(FAMILY, TABLE)}
    return {
        (c["family"], c["table"], c["name"])
        for c in chains
        if (c["family"], c["table"]) in tables and c.get("hook") in ("prerouting", None)
    }


def _conflict(expressions: list[Json], ours: MarkUsage) -> str:
    """Return how another program's nft rule conflicts with bgplb's connection marks, or "" if it does not."""
    matches = [e["match"] for e in expressions if "match" in e]
    if not _matches_tunnels(matches, ours.devices):
        return ""
    extensions = {e["xt"].get("name") for e in expressions if isinstance(e.get("xt"), dict)}
    if "CONNMARK" in extensions and "conntrack" not in extensions:
        return _CONNMARK
    if _replies_only(matches):
        return ""
    for change in (e["mangle"] for e in expressions if "mangle" in e):
        copies = change["key"] == META_MARK and copied_bits(change["value"]) & ours.mask
        if copies and any(_matches_mark(matches, mark, ours.mask) for mark in ours.marks):
            return "copies the connection mark to requests too"
        if change["key"] == CT_MARK and constant_bits(change["value"]) & ours.mask in ours.marks:
            return "sets a connection mark that bgplb uses"
    return ""


def _matches_tunnels(matches: list[Json], devices: frozenset[str]) -> bool:
    """Whether a packet from one of the tunnels can satisfy the rule's input interface matches."""
    for match in matches:
        if match["left"] in ({"meta": {"key": "iifname"}}, {"meta": {"key": "iif"}}):
            names = list(_names(match["right"]))
            inside = {d for d in devices if any(d == n or (n.endswith("*") and d.startswith(n[:-1])) for n in names)}
            if not (inside if match["op"] == "==" else devices - inside):
                return False
    return True


def _names(right: object) -> Iterator[str]:
    for name in right["set"] if isinstance(right, dict) and "set" in right else [right]:
        yield str(name)


def _replies_only(matches: list[Json]) -> bool:
    direction, replies = {"ct": {"key": "direction"}}, (("==", "reply"), ("!=", "original"))
    return any(match["left"] == direction and (match["op"], match["right"]) in replies for match in matches)


def _matches_mark(matches: list[Json], mark: int, mask: int) -> bool:
    """Whether a connection with this mark can satisfy the rule's ct mark matches, ignoring bits outside `mask`."""
    for match in matches:
        left, right, bits = match["left"], match["right"], ALL_BITS
        if isinstance(left, dict) and len(left.get("&", ())) == 2:
            left, bits = left["&"]
        elif isinstance(right, dict) and "prefix" in right:  # nft lists `and 0xff000000 ==` as a prefix match
            right, length = right["prefix"]["addr"], right["prefix"]["len"]
            bits = ALL_BITS & ~(ALL_BITS >> length)
        comparable = left == CT_MARK and match["op"] == "==" and isinstance(right, int) and isinstance(bits, int)
        if comparable and (mark ^ right) & bits & mask:
            return False
    return True
