"""Mutation operators for the text of nftables rules, or of a part of one. They aim at text that nft still accepts."""

import re
from collections.abc import Iterator

_SWAPS = {"return": "drop"} | {
    old: new
    for pair in ("accept drop", "goto jump", "saddr daddr", "sport dport", "iifname oifname")
    for old, new in (pair.split(), pair.split()[::-1])
}
_FIELD = r"\{\d+\}"
_CLAUSE = re.compile(
    rf"""
    (?P<key> [io]ifname | fib\ \w+\ type | rt\ \S+\ nexthop | (?:ct|meta)\ \w+ | {_FIELD}(?=\ !=)
        | \S+\ (?:[sd]addr|[sd]port|type|frag-off) )
    (?P<mask>\ &\ \S+)? \ (?:(?P<operator>[!=<>]=)\ )? (?P<operand>\{{+\ .*?\ \}}+|\S+)
    | (?:goto|jump)\ \S+ | (?<!\S) (?:accept|drop|return|counter|{_FIELD}) (?!\S)
    """,
    re.VERBOSE,
)
"""A match, a statement, or a field that stands for either."""
_NEGATED = {None: "!= ", "==": "!= ", "!=": "", ">=": "< ", "<=": "> "}


def changes(text: str) -> Iterator[str]:
    """Yield `text` with one change each. An f-string's expressions are written as fields, such as `{0}`."""

    def replaced(found: re.Match[str], new: str) -> str:
        before, after = text[: found.start()], text[found.end() :]
        if new:
            return before + new + after
        return before + after[1:] if after else before.removesuffix(" ")

    for word in re.finditer(r"\S+", text):
        if word[0] in _SWAPS:
            yield replaced(word, _SWAPS[word[0]])
    for clause in _CLAUSE.finditer(text):
        yield replaced(clause, "")
        if not clause["key"]:
            continue
        key, operand = clause["key"] + (clause["mask"] or ""), clause["operand"]
        if key == "ct state" and len(states := operand.split(",")) > 1:
            yield from (replaced(clause, f"{key} {','.join(x for x in states if x != lost)}") for lost in states)
        else:
            yield replaced(clause, f"{key} {_NEGATED[clause['operator']]}{operand}")
