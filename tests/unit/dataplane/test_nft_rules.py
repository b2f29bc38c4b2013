"""The nftables rule sets match their golden files, and contain no forbidden rules."""

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from dataplane.nft.forwarding import forward_rules
from dataplane.nft.rules import (
    Chain,
    EdgeRules,
    GatewayRules,
    Map,
    MarkedTunnel,
    assembled,
    base_chain,
    joined,
    outline_of,
    ruleset_of,
)
from dataplane.nft.sessions import SessionRules
from dataplane.nft.syntax import InvalidOperand, address, quoted, transport
from dataplane.nft.table import MAX_REWRITTEN, edit, transaction
from fsm.records.forwarding import Forward
from tests.support.repository.sources import REPOSITORY

GOLDEN = Path(__file__).parent / "golden"
GATEWAY = GatewayRules(
    (MarkedTunnel("bgplb-e0", 0x1000), MarkedTunnel("bgplb-e1", 0x2000)),
    0xF000,
    1280,
    {"10.78.0.1": "169.254.77.2", "fd78::1": "fd79::2"},
)
EDGE = EdgeRules(("bgplb-g0", "bgplb-g1"), 1380)
SETS = {"gateway": GATEWAY.ruleset(), "edge": EDGE.ruleset()}


def rules(ruleset: str, chain: str) -> list[str]:
    return outline_of(ruleset).rules[chain]


@pytest.mark.parametrize("name", sorted(SETS))
def test_nft_rule_sets_match_golden_files(name: str) -> None:
    """Rewrite with BGPLB_REWRITE_GOLDEN=1, and commit only what can be explained."""
    path = GOLDEN / f"{name}.nft"
    if os.environ.get("BGPLB_REWRITE_GOLDEN"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(SETS[name])
    assert SETS[name] == path.read_text()


@pytest.mark.parametrize("name", sorted(SETS))
def test_nft_rule_sets_never_drop_packets(name: str) -> None:
    assert not re.search("drop|reject", SETS[name])


def test_packet_mark_is_set_only_on_replies() -> None:
    """In the original direction it would send the request back into the tunnel."""
    for chain in ("prerouting", "output"):
        marking = [rule for rule in rules(GATEWAY.ruleset(), chain) if "meta mark set" in rule]
        assert len(marking) == len(GATEWAY.tunnels)
        assert all(rule.startswith("ct direction reply ") for rule in marking)


def test_nft_marks_preserve_bits_outside_the_mask() -> None:
    changes = re.findall(r"(\w+ mark) set \1 & (\w+) \| (\w+)", GATEWAY.ruleset())
    assert len(changes) == GATEWAY.ruleset().count("mark set") > 0
    for _, kept, mark in changes:
        assert int(kept, 16) & ~0xF000 == 0xFFFF0FFF
        assert int(mark, 16) & ~0xF000 == 0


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


def test_nft_transaction_replaces_the_table_atomically() -> None:
    script = transaction("inet t", "chain c {\n}\n")
    assert script == "add table inet t\ndelete table inet t\ntable inet t {\nchain c {\n}\n}\n"


def edge_with(*chains: Chain, maps: tuple[Map, ...] = ()) -> str:
    return joined(SETS["edge"], ruleset_of(*chains, maps=maps))


def edit_of(before: str, after: str) -> list[str] | None:
    handles = {name: range(len(listed)) for name, listed in outline_of(before).rules.items()}
    commands = edit("inet t", before, after, handles)
    return commands and commands.splitlines()


def test_only_new_chains_whose_order_is_clear_are_added_to_a_loaded_table() -> None:
    later, rival = (edge_with(base_chain("new", "filter", "forward", each, ["accept"])) for each in (-149, -150))
    added = ["add chain inet t new { type filter hook forward priority -149; }", "add rule inet t new accept"]
    assert edit_of(SETS["edge"], later) == added
    assert edit_of(SETS["edge"], rival) is None
    assert edit_of(later, SETS["edge"]) == ["flush chain inet t new", "delete chain inet t new"]
    assert edit_of(later, rival) is None
    assert edit("inet t", SETS["edge"], later, {}) is None


def test_a_table_is_edited_only_while_its_maps_stay() -> None:
    def shifting(port: int, *more: str) -> str:
        ports = Map.of("tcp dport", "tcp dport", [(1, port)])
        return edge_with(Chain("shift", [f"tcp dport set {ports.lookup}", *more]), maps=(ports, ports))

    assert len(outline_of(shifting(2)).maps) == 1
    assert edit_of(shifting(2), shifting(2, "accept")) == ["add rule inet t shift accept"]
    assert edit_of(shifting(2), shifting(3)) is None


@pytest.mark.parametrize(("following", "verbs"), [(2, "delete delete add add add"), (MAX_REWRITTEN + 1, "insert")])
def test_a_rule_is_inserted_only_before_many_others(following: int, verbs: str) -> None:
    def numbered(first: int) -> str:
        return edge_with(Chain("clamp", [f"meta mark {number}" for number in range(first, following + 1)]))

    assert [command.split()[0] for command in edit_of(numbered(1), numbered(0))] == verbs.split()


def test_ports_of_one_host_share_their_masquerading_unless_a_pool_treats_them_differently() -> None:
    def forward(pool: int, port: int, host: int = 20, **fields: Any) -> Forward:
        plain = Forward(f"10.79.0.{pool}", "tcp", port, port, f"192.168.1.{host}", port, masquerade=True)
        return replace(plain, **fields)

    alike = [forward(10, 443), forward(9, 80), forward(9, 81)]
    others = [forward(3, 22), forward(3, 443, masquerade=False), forward(4, 5000, end_port=5010), forward(5, 80, 21)]
    assert rules(forward_rules([*alike, *others]), "forwards_out") == [
        "ct original ip daddr { 10.79.0.9, 10.79.0.10 } ip daddr 192.168.1.20 tcp dport { 80, 81, 443 } masquerade",
        "ct original ip daddr 10.79.0.3 ip daddr 192.168.1.20 tcp dport 22 masquerade",
        "ct original ip daddr 10.79.0.4 ip daddr 192.168.1.20 tcp dport 5000-5010 masquerade",
        "ct original ip daddr 10.79.0.5 ip daddr 192.168.1.21 tcp dport 80 masquerade",
    ]
    limited = rules(forward_rules(alike, nat_ports={alike[0]: range(1024, 32768)}), "forwards_out")
    assert [rule.split()[4] for rule in limited] == ["10.79.0.10", "10.79.0.10", "10.79.0.9"]


SHIFTED = forward_rules([Forward("192.0.2.1", "tcp", 5000, 5009, "192.168.1.20", 6000)])


@pytest.mark.parametrize("ruleset", [*SETS.values(), SHIFTED, ""], ids=[*SETS, "with a map", "empty"])
def test_an_outline_is_assembled_to_the_same_text(ruleset: str) -> None:
    outline = outline_of(ruleset)
    assert assembled(outline.hooks, [outline]) == ruleset


@pytest.mark.parametrize(
    ("write", "value"),
    [
        *((quoted, name) for name in ('a"b', "a\nb", "a b", "a\0")),
        *((address, text) for text in ("", "192.0.2.1 accept", "192.0.2.1\n", "192.0.2.1;", "fe80::1%a", "localhost")),
        *((transport, name) for name in ("", "ip", "tcp dport 1 tcp")),
    ],
)
def test_a_value_that_would_change_a_rule_is_refused(write, value: str) -> None:
    with pytest.raises(InvalidOperand, match=re.escape(repr(value))):
        write(value)


def test_builders_refuse_such_values() -> None:
    with pytest.raises(InvalidOperand, match="an interface's name"):
        SessionRules('lan"0', ()).ruleset()
    with pytest.raises(InvalidOperand, match="an address"):
        forward_rules([Forward("192.0.2.1", "tcp", 80, 80, "192.168.1.20 accept", 80)])


@pytest.mark.parametrize(
    ("given", "written"),
    [
        ("192.0.2.1/32", "192.0.2.1"),
        ("2001:db8::1/128", "2001:db8::1"),
        ("2001:db8::/32", "2001:db8::/32"),
        ("::ffff:192.0.2.0/120", "0000:0000:0000:0000:0000:ffff:c000:0200/120"),
    ],
)
def test_addresses_are_written_so_that_every_nft_reads_them(given: str, written: str) -> None:
    assert address(given) == written


def test_one_function_quotes_names() -> None:
    paths = [path for package in ("nft", "firewall") for path in (REPOSITORY / "dataplane" / package).glob("*.py")]
    quoting = {path.name for path in paths if re.search(r'(name|device)( [!=]=)? "\{', path.read_text())}
    assert quoting == {"zones.py", "ufw.py"}, "they only read listings"
