"""Rules that iptables wrote, of which nft tells little: as nft 1.0.6 lists them."""

import json
from typing import Any

import pytest

from dataplane.nft.foreign import ForeignRule, Ours, rules_in_the_way
from orchestrator.agents.node.preconditions import foreign_marks

OURS = Ours(frozenset({0x0100_0000}), 0xFF00_0000, frozenset({"bgplb-e0"}))
CONNMARK = {"xt": {"type": "target", "name": "CONNMARK"}}
COUNTER = {"counter": {"packets": 0, "bytes": 0}}


def listing(*expressions: dict[str, Any], hook: str = "prerouting") -> str:
    named = {"family": "ip", "table": "mangle"}
    chain = {**named, "name": "PREROUTING", "handle": 1, "type": "filter", "hook": hook, "prio": -150}
    rule = {**named, "chain": "PREROUTING", "handle": 2, "expr": [COUNTER, *expressions]}
    return json.dumps({"nftables": [{"metainfo": {}}, {"chain": chain}, {"rule": rule}]})


def test_connmark_without_a_direction_is_in_the_way() -> None:
    does = "is an iptables -j CONNMARK rule that applies to requests as well as replies"
    assert rules_in_the_way(listing(CONNMARK), OURS) == (ForeignRule("ip", "mangle", "PREROUTING", 2, does),)


@pytest.mark.parametrize(
    "expressions",
    [
        ({"xt": {"type": "match", "name": "conntrack"}}, CONNMARK),
        ({"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "eni*"}}, CONNMARK),
        ({"xt": {"type": "target", "name": "MARK"}},),
        ({"xt": None},),
    ],
)
def test_others_of_iptables_are_not(expressions: tuple[dict[str, Any], ...]) -> None:
    assert rules_in_the_way(listing(*expressions), OURS) == ()


def test_connmark_with_an_unknown_mask_leaves_the_gateway_ready() -> None:
    assert foreign_marks(OURS, (), rules_in_the_way(listing(CONNMARK), OURS)).ok


@pytest.mark.parametrize(
    ("key", "operator", "last", "found"),
    [("meta", "|", 0x10, 1), ("meta", "&", 0x10, 0), ("ct", "|", 0x0100_0000, 1), ("ct", "|", 0x10, 0)],
)
def test_three_operands_as_nft_1_1_lists_them(key: str, operator: str, last: int, found: int) -> None:
    value = {operator: [{"ct": {"key": "mark"}}, {"meta": {"key": "mark"}}, last]}
    assert len(rules_in_the_way(listing({"mangle": {"key": {key: {"key": "mark"}}, "value": value}}), OURS)) == found


def test_after_routing_a_mark_leads_nobody_astray() -> None:
    assert rules_in_the_way(listing(CONNMARK, hook="postrouting"), OURS) == ()
