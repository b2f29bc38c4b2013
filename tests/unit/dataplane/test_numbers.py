"""Every priority and table comes from `fsm.numbers`, and the numbers there keep out of each other's way."""

import ast
import re
from itertools import combinations
from pathlib import Path

import pytest

from dataplane.model import RULE_PRIORITIES
from dataplane.nft.listing import base_chains
from dataplane.nft.rules import outline_of
from fsm.numbers import NFT_TABLES, Dnat, Mark, Priority, RouteTable, RulePriority, Snat, Zone, edge_marks
from fsm.shards import MAX_SPREAD
from orchestrator.config.sections import Tables
from tests.support.kernel.nft_samples import rulesets

ROOT = Path(__file__).parents[3]
STANDARD_PRIORITIES = {-300, -200, -150, -100, 0, 50, 100}
ARGUMENTS = {"chain": (3,), "_hook": (2,), "Rule": (1, 2), "Route": (1,), "Numbers": (0, 1)}
KERNELS_OWN = {0, 253, 254, 255, 32766, 32767}
IN_TEXT = re.compile(
    r"(?:routing|input|output|forward|\}) priority [-\w]+|\b(?:pref|lookup) \d+(?![\d.])|TABLE = f?\"(?:inet )?bgplb\w*"
)


def declared(kind):
    values = {name: value for name, value in vars(kind).items() if name.isupper()}
    return {name: {value} if isinstance(value, int) else set(value) for name, value in values.items()}


def undeclared(source):
    """Return the priorities and tables that a module spells out, in place or in a constant of its own."""
    found = IN_TEXT.findall(source)
    found += [name for name in re.findall(r"inet (bgplb\w*)", source) if name not in NFT_TABLES]
    if not re.search(rf"\b({'|'.join(ARGUMENTS)})\(|priority \{{", source):
        return found
    tree = ast.parse(source)
    literals = {
        name
        for node in tree.body
        if isinstance(node, ast.Assign) and re.fullmatch(r"(range|tuple|[-\d(), ])+", ast.unparse(node.value))
        for name in re.findall(r"\w+", ast.unparse(node.targets[0]))
    } - {"TABLE_MAIN"}
    found += [name for name in re.findall(r"(?:priority|pref) \{(\w+)\}", source) if name in literals]
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        if places := ARGUMENTS.get(getattr(call.func, "id", None) or getattr(call.func, "attr", None)):
            given = [each for place, each in enumerate(call.args) if place in places]
            given += [each.value for each in call.keywords if each.arg in ("priority", "table", "goto")]
            for text in map(ast.unparse, given):
                number = re.fullmatch(r"(?:[\w.]+ [-+] |-)?(\d+)", text)
                if text in literals or (number and int(number[1]) not in KERNELS_OWN):
                    found.append(text)
    return found


def test_no_builder_has_a_priority_or_table_of_its_own():
    sources = {path: path.read_text() for top in ("dataplane", "orchestrator") for path in (ROOT / top).rglob("*.py")}
    assert {path: found for path, source in sources.items() if (found := undeclared(source))} == {}


@pytest.mark.parametrize(
    "source",
    [
        'chain("a", "nat", "input", -97)',
        'chain("a", "filter", "input", Priority.MANGLE + 1)',
        '_A, _B = 1, 2\nchain("a", "nat", "input", _B)',
        '_A = 1\nf"hook input priority {_A}"',
        '"type filter hook prerouting priority raw;"',
        "Rule(family, 10120, table)",
        "Route(prefix, table=30000)",
        'TABLE = "bgplb_new"',
        '"add table inet bgplb_new"',
    ],
)
def test_an_undeclared_number_is_noticed(source):
    assert undeclared(source)


def test_chains_have_declared_priorities_and_tie_with_other_programs_only_where_order_does_not_matter():
    shared = {}
    for outline in map(outline_of, rulesets("192.0.2.", 32)):
        for name, declaration in ((name, hook) for name, hook in outline.hooks.items() if hook):
            _, chain_type, _, hook, _, number = declaration.removesuffix(";").split()
            kind, avoided, priority = Priority, set(), int(number)
            if chain_type == "nat":
                kind, avoided = (Dnat, {-100}) if hook in ("prerouting", "output") else (Snat, {100})
            elif chain_type == "route" or re.search(r"(mark|zone) set", "\n".join(outline.rules[name])):
                avoided = STANDARD_PRIORITIES
            assert {priority} in declared(kind).values() and priority not in avoided, (name, declaration)
            assert shared.setdefault(name, declaration) == declaration, "builders disagree on a shared chain"


@pytest.mark.parametrize("kind", [Priority, Dnat, Snat, RouteTable])
def test_numbers_are_listed_in_the_kernels_order(kind):
    firsts = [min(values) for values in declared(kind).values()]
    assert firsts == sorted(firsts)


def test_features_on_one_host_share_no_rule_priority_table_or_zone():
    rules = declared(RulePriority)
    of_edge = rules.pop("RESET_GUARD") | rules.pop("SHARDS") | rules.pop("FORMER_OWNERS")
    assert of_edge <= RULE_PRIORITIES, "an edge owns its rules"
    assert not rules["WORKER_PODS"] & RULE_PRIORITIES, "a gateway would delete the worker's rules"
    tables = declared(RouteTable) | {"FIRST": set(Tables().gateway_tables)}
    for numbers in (rules, tables, declared(Zone)):
        assert [(a, b) for a, b in combinations(numbers, 2) if numbers[a] & numbers[b]] == []


def test_every_valid_mask_keeps_its_shards_apart_from_the_leak_guard():
    for width in range(1, 17):
        for shift in range(33 - width):
            mask = (2**width - 1) << shift
            shards, guard = edge_marks(mask)
            highest_shard = (min(2**width, MAX_SPREAD) - 1) << shift
            assert guard.bit_count() == 1 and not guard & shards, hex(mask)
            assert not highest_shard & ~shards and not shards & ~mask, hex(mask)
            assert mask & Mark.LEAK_GUARD or (shards, guard) == (mask, 0x10), "as in earlier releases"


@pytest.mark.parametrize(("table", "foreign"), [("bgplb_pods", 0), ("bgplb_limits", 0), ("filter", 1)])
def test_own_tables_are_not_taken_for_a_firewall(table, foreign):
    listing = f"table inet {table} {{\n\tchain c {{\n\t\ttype filter hook forward priority 0; policy drop;\n\t}}\n}}"
    assert len(base_chains(listing)) == foreign
