"""Rules written by iptables, as nft 1.0.6 lists them: with little detail."""

import json
from typing import Any

import pytest

from dataplane.nft.foreign import ForeignRule, MarkUsage, find_conflicts
from orchestrator.gateway.preconditions import check_foreign_marks

OURS = MarkUsage(frozenset({0x0100_0000}), 0xFF00_0000, frozenset({"bgplb-e0"}))
CONNMARK = {"xt": {"type": "target", "name": "CONNMARK"}}
COUNTER = {"counter": {"packets": 0, "bytes": 0}}


def listing(*expressions: dict[str, Any], hook: str = "prerouting") -> str:
    named = {"family": "ip", "table": "mangle"}
    chain = {**named, "name": "PREROUTING", "handle": 1, "type": "filter", "hook": hook, "prio": -150}
    rule = {**named, "chain": "PREROUTING", "handle": 2, "expr": [COUNTER, *expressions]}
    return json.dumps({"nftables": [{"metainfo": {}}, {"chain": chain}, {"rule": rule}]})


def test_iptables_connmark_without_a_direction_is_a_conflict() -> None:
    does = "is an iptables -j CONNMARK rule that applies to requests as well as replies"
    assert find_conflicts(listing(CONNMARK), OURS) == (ForeignRule("ip", "mangle", "PREROUTING", 2, does),)


@pytest.mark.parametrize(
    "expressions",
    [
        ({"xt": {"type": "match", "name": "conntrack"}}, CONNMARK),
        ({"match": {"op": "==", "left": {"meta": {"key": "iifname"}}, "right": "eni*"}}, CONNMARK),
        ({"xt": {"type": "target", "name": "MARK"}},),
        ({"xt": None},),
    ],
)
def test_harmless_iptables_rules_are_not_reported_as_connmark_conflicts(
    expressions: tuple[dict[str, Any], ...],
) -> None:
    assert find_conflicts(listing(*expressions), OURS) == ()


def test_connmark_with_an_unknown_mask_leaves_the_gateway_ready() -> None:
    assert check_foreign_marks(OURS, (), find_conflicts(listing(CONNMARK), OURS)).ok


@pytest.mark.parametrize(
    ("key", "operator", "last", "found"),
    [("meta", "|", 0x10, 1), ("meta", "&", 0x10, 0), ("ct", "|", 0x0100_0000, 1), ("ct", "|", 0x10, 0)],
)
def test_conflict_scan_handles_three_operand_expressions_of_nft_1_1(
    key: str, operator: str, last: int, found: int
) -> None:
    value = {operator: [{"ct": {"key": "mark"}}, {"meta": {"key": "mark"}}, last]}
    assert len(find_conflicts(listing({"mangle": {"key": {key: {"key": "mark"}}, "value": value}}), OURS)) == found


def test_connmark_in_postrouting_is_no_conflict() -> None:
    assert find_conflicts(listing(CONNMARK, hook="postrouting"), OURS) == ()
