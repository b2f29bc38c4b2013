"""The nftables rule sets match their golden files, and contain no forbidden rules."""

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dataplane.nft.forwarding import forward_rules
from dataplane.nft.rules import (
    EdgeRules,
    GatewayRules,
    MarkedTunnel,
    assembled,
    is_,
    meta,
    normalise,
    outline_of,
    rules,
    transaction,
)
from dataplane.nft.table import MAX_REWRITTEN, edit
from fsm.records.forwarding import Forward

GOLDEN = Path(__file__).parent / "golden"
GATEWAY = GatewayRules(
    (MarkedTunnel("bgplb-e0", 0x1000), MarkedTunnel("bgplb-e1", 0x2000)),
    0xF000,
    1280,
    {"10.78.0.1": "169.254.77.2", "fd78::1": "fd79::2"},
)
EDGE = EdgeRules(("bgplb-g0", "bgplb-g1"), 1380)
SETS = {"gateway": GATEWAY.ruleset(), "edge": EDGE.ruleset()}


def expressions(ruleset: str, chain: str) -> list[list[dict[str, Any]]]:
    objects = json.loads(ruleset)["nftables"]
    return [item["rule"]["expr"] for item in objects if item.get("rule", {}).get("chain") == chain]


@pytest.mark.parametrize("name", sorted(SETS))
def test_nft_rule_sets_match_golden_files(name: str) -> None:
    """Rewrite with BGPLB_REWRITE_GOLDEN=1, and commit only what can be explained."""
    path = GOLDEN / f"nft-{name}.json"
    if os.environ.get("BGPLB_REWRITE_GOLDEN"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(json.loads(SETS[name]), indent=1) + "\n")
    assert json.loads(SETS[name]) == json.loads(path.read_text())


@pytest.mark.parametrize("name", sorted(SETS))
def test_nft_rule_sets_never_drop_packets(name: str) -> None:
    text = SETS[name]
    assert '"drop"' not in text and '"reject"' not in text
    chains = [item["chain"] for item in json.loads(text)["nftables"] if "chain" in item]
    assert chains and all(chain["policy"] == "accept" for chain in chains if "hook" in chain)


def test_packet_mark_is_set_only_on_replies() -> None:
    """In the original direction it would send the request back into the tunnel."""
    for chain in ("prerouting", "output"):
        marking = [rule for rule in expressions(GATEWAY.ruleset(), chain) if '{"meta": {"key": "mark"}}' in keys(rule)]
        assert len(marking) == len(GATEWAY.tunnels)
        for rule in marking:
            assert rule[0] == {"match": {"op": "==", "left": {"ct": {"key": "direction"}}, "right": "reply"}}


def keys(rule: list[dict[str, Any]]) -> list[str]:
    return [json.dumps(part["mangle"]["key"]) for part in rule if "mangle" in part]


def test_nft_marks_preserve_bits_outside_the_mask() -> None:
    for chain in ("prerouting", "output"):
        for rule in expressions(GATEWAY.ruleset(), chain):
            for part in rule:
                value = part.get("mangle", {}).get("value")
                if isinstance(value, dict):
                    kept, mark = value["|"][0]["&"][1], value["|"][1]
                    assert kept & ~0xF000 == 0xFFFF0FFF
                    assert mark & ~0xF000 == 0


@pytest.mark.parametrize(
    ("tunnels", "message"),
    [
        ((MarkedTunnel("a", 0),), "non-zero"),
        ((MarkedTunnel("a", 0x100),), "within the mask"),
        ((MarkedTunnel("a", 0x1000), MarkedTunnel("b", 0x1000)), "differ"),
    ],
)
def test_invalid_tunnel_marks_are_rejected(tunnels: tuple[MarkedTunnel, ...], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        GatewayRules(tunnels, 0xF000, 1280)


def test_normalised_nft_listing_equals_the_rule_set() -> None:
    objects = json.loads(EDGE.ruleset())["nftables"]
    listed = [
        {"metainfo": {"version": "1.0.6"}},
        {"table": {"family": "inet", "name": "bgplb", "handle": 4}},
        *({kind: {**body, "handle": 9}} for item in objects for kind, body in item.items()),
    ]
    assert normalise(json.dumps({"nftables": listed})) == EDGE.ruleset()


def test_nft_transaction_replaces_the_table_atomically() -> None:
    commands = json.loads(transaction(EDGE.ruleset()))["nftables"]
    table = {"table": {"family": "inet", "name": "bgplb"}}
    assert commands[:3] == [{"add": table}, {"delete": table}, {"add": table}]
    assert json.loads(transaction(None))["nftables"] == [{"add": table}, {"delete": table}]


def with_objects(*added: dict[str, Any]) -> str:
    objects = json.loads(SETS["edge"])["nftables"]
    return json.dumps({"nftables": [*objects, *added]})


def edit_of(before: str, after: str) -> str | None:
    return edit(before, after, {name: range(len(listed)) for name, listed in outline_of(before).rules.items()})


def test_only_new_chains_whose_order_is_clear_are_added_to_a_loaded_table() -> None:
    base = next(each["chain"] for each in json.loads(SETS["edge"])["nftables"] if "hook" in each.get("chain", {}))
    chain, rival = ({"chain": {**base, "name": "new", "prio": base["prio"] + offset}} for offset in (1, 0))
    rule = {"rule": {"family": "inet", "table": "bgplb", "chain": "new", "expr": [{"accept": None}]}}
    assert json.loads(edit_of(SETS["edge"], with_objects(chain, rule))) == {"nftables": [{"add": chain}, {"add": rule}]}
    assert edit_of(SETS["edge"], with_objects(rival, rule)) is None
    named = {"chain": {"family": "inet", "table": "bgplb", "name": "new"}}
    removal = {"nftables": [{"flush": named}, {"delete": named}]}
    assert json.loads(edit_of(with_objects(chain, rule), SETS["edge"])) == removal
    assert edit_of(with_objects(chain, rule), with_objects(rival, rule)) is None
    assert edit(SETS["edge"], with_objects(chain, rule), {}) is None


@pytest.mark.parametrize(("following", "verbs"), [(2, "delete delete add add add"), (MAX_REWRITTEN + 1, "insert")])
def test_a_rule_is_inserted_only_before_many_others(following: int, verbs: str) -> None:
    def numbered(first: int) -> str:
        return with_objects(*rules("clamp", ([is_(meta("mark"), n)] for n in range(first, following + 1))))

    commands = json.loads(edit_of(numbered(1), numbered(0)))["nftables"]
    assert [verb for each in commands for verb in each] == verbs.split()


def test_ports_of_one_host_share_their_masquerading_unless_a_pool_treats_them_differently() -> None:
    def forward(pool: int, port: int, host: int = 20, **fields: Any) -> Forward:
        plain = Forward(f"10.79.0.{pool}", "tcp", port, port, f"192.168.1.{host}", port, masquerade=True)
        return replace(plain, **fields)

    alike = [forward(10, 443), forward(9, 80), forward(9, 81)]
    others = [forward(3, 22), forward(3, 443, masquerade=False), forward(4, 5000, end_port=5010), forward(5, 80, 21)]
    listed = expressions(forward_rules([*alike, *others]), "forwards_out")
    assert [[part["match"]["right"] for part in rule[:-1]] for rule in listed] == [
        [{"set": ["10.79.0.9", "10.79.0.10"]}, "192.168.1.20", {"set": [80, 81, 443]}],
        ["10.79.0.3", "192.168.1.20", 22],
        ["10.79.0.4", "192.168.1.20", {"range": [5000, 5010]}],
        ["10.79.0.5", "192.168.1.21", 80],
    ]
    limited = expressions(forward_rules(alike, nat_ports={alike[0]: range(1024, 32768)}), "forwards_out")
    assert [rule[0]["match"]["right"] for rule in limited] == ["10.79.0.10", "10.79.0.10", "10.79.0.9"]


@pytest.mark.parametrize("name", SETS)
def test_an_outline_is_assembled_to_the_same_text(name: str) -> None:
    outline = outline_of(SETS[name])
    assert assembled(outline.chains.values(), [outline]) == SETS[name]
