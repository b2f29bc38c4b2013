"""Finds the foreign rules that overwrite a gateway's marks or set the same ones, in nft's JSON listing. No I/O.

Whether a rule does harm depends on the packets that reach it. Most are therefore only suspects, which the forwarding
checks name once replies get lost.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from dataplane.nft.foreign import CT_MARK, META_MARK, ForeignRule, Json, constant_bits, copied_bits
from fsm.numbers import NFT_TABLES, Priority

_FAMILIES = {4: ("inet", "ip"), 6: ("inet", "ip6")}
_NEUTRAL = ("counter", "log", "mangle")
"""Statements that neither select packets nor end a chain."""


class Eraser(NamedTuple):
    """A rule that overwrites bits of the mask. If `proven`, it does so for every forwarded connection."""

    rule: ForeignRule
    proven: bool


def find_erasers(listing: str, mask: int, version: int) -> list[Eraser]:
    """Return the erasers of one IP version in ``nft -j list ruleset``, the proven ones first."""
    objects = json.loads(listing)["nftables"]
    rules = defaultdict[tuple[str, str, str], list[Json]](list)
    for rule in (item["rule"] for item in objects if "rule" in item):
        rules[rule["family"], rule["table"], rule["chain"]].append(rule)

    def walk(base: Json, chain: str, reached: bool, seen: set[str]) -> Iterator[Eraser]:
        seen.add(chain)
        place = base["family"], base["table"], chain
        for rule in rules[place]:
            applies = reached
            for part in rule["expr"]:
                if effect := _effect(part, base, mask):
                    yield Eraser(ForeignRule(*place, rule["handle"], effect), applies and _is_sure(part, base, mask))
                if (jump := part.get("jump") or part.get("goto")) and jump["target"] not in seen:
                    yield from walk(base, jump["target"], applies, seen)
                if "match" in part:
                    applies = applies and _matches_replies(part["match"])
                elif part.keys().isdisjoint(_NEUTRAL):
                    reached = applies = False

    found: list[Eraser] = []
    for base in (item["chain"] for item in objects if "hook" in item.get("chain", ())):
        if base["family"] in _FAMILIES[version] and base["table"] not in NFT_TABLES:
            sees_replies = base["type"] != "nat" and base["hook"] in ("prerouting", "forward", "postrouting")
            found += walk(base, base["name"], sees_replies, set())
    return sorted(found, key=lambda eraser: not eraser.proven)


def find_mark_users(listing: str, mask: int, marks: Collection[int]) -> Iterator[ForeignRule]:
    """Yield the rules that give connections one of our `marks`, on any hook and interface."""
    for rule in (item["rule"] for item in json.loads(listing)["nftables"] if "rule" in item):
        for change in (part["mangle"] for part in rule["expr"] if "mangle" in part):
            value = constant_bits(change["value"])
            if rule["table"] not in NFT_TABLES and change["key"] == CT_MARK and value & mask in marks:
                effect = f"sets the connection mark {value:#x}, which contains bgplb's {value & mask:#x}"
                yield ForeignRule(rule["family"], rule["table"], rule["chain"], rule["handle"], effect)


def _effect(part: Json, base: Json, mask: int) -> str:
    """Describe what a statement under this base chain does to our marks, or return "" if it cannot harm them."""
    if isinstance(part.get("xt"), dict) and part["xt"].get("name") == "CONNMARK":
        return "may overwrite the connection mark"  # the listing lacks iptables' arguments
    if "mangle" not in part:
        return ""
    key, value = part["mangle"]["key"], part["mangle"]["value"]
    kept = (copied_bits(value, CT_MARK) | copied_bits(value, key)) & ~constant_bits(value)
    if key == CT_MARK and mask & ~kept:
        return "overwrites the connection mark"
    # A reply needs its packet mark only between our chain and the route lookup.
    before_routing = (base["type"], base["hook"]) in (("filter", "prerouting"), ("route", "output"))
    if key == META_MARK and mask & ~kept and before_routing and base["prio"] >= Priority.MARKS:
        return "overwrites the packet mark"
    return ""


def _is_sure(part: Json, base: Json, mask: int) -> bool:
    """Whether a statement erases the first edge's mark. Saving the packet mark does not, if that was restored first."""
    first = mask & -mask
    if "mangle" not in part or copied_bits(part["mangle"]["value"], META_MARK) & first:
        return False
    return bool(_effect(part, base, first))


def _matches_replies(match: Json) -> bool:
    """Whether the replies of all established connections satisfy a match."""
    right = match["right"].get("set") if isinstance(match["right"], dict) else match["right"]
    values = right if isinstance(right, list) else [right]
    return match["op"] in ("==", "in") and any(
        match["left"] == {"ct": {"key": key}} and value in values
        for key, value in (("state", "established"), ("direction", "reply"))
    )
