"""The parts of `make mutants` that need no mutation tool: its targets, its changes to rules, and when it fails."""

import tomllib

import pytest

from tests.support.mutants.report import EQUIVALENT, Result, problems, summary
from tests.support.mutants.rule_text import changes
from tests.support.mutants.targets import GROUPS
from tests.support.repository.sources import REPOSITORY

KILLED = Result("a.py", 1, "f: return [-1-]{+2+}", "test_f")
SURVIVOR = Result("a.py", 7, "g: count = [-0-]{+1+}", None)


@pytest.mark.parametrize("group", GROUPS)
def test_files_of_each_mutation_group_exist(group):
    assert [path for path in (*GROUPS[group].sources, *GROUPS[group].tests) if not (REPOSITORY / path).is_file()] == []


def test_each_equivalent_mutant_has_a_group_and_a_reason():
    for group, entries in tomllib.loads(EQUIVALENT.read_text()).items():
        assert group in GROUPS and all(entry["reason"] and entry["mutants"] for entry in entries)


def test_surviving_mutant_is_a_problem_unless_listed_as_equivalent():
    assert problems([KILLED, SURVIVOR], []) == [f"survived at a.py:7\n    {SURVIVOR.name}"]
    assert problems([KILLED, SURVIVOR], [SURVIVOR.name]) == []
    assert summary("x", [KILLED, SURVIVOR], [SURVIVOR.name]) == "x: 2 mutants, 1 killed, 1 equivalent, 0 surviving"


def test_killed_mutant_listed_as_equivalent_is_reported_as_a_stale_entry():
    (problem,) = problems([KILLED], [KILLED.name])
    assert problem.startswith("stale entry") and "killed by test_f" in problem


def test_stale_equivalent_mutant_is_shown_with_its_likely_successor():
    _, problem = problems([KILLED, SURVIVOR], ["g: number = [-0-]{+1+}"])
    assert problem.startswith("stale entry") and problem.endswith(SURVIVOR.name)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("iifname {1} drop", ["oifname {1} drop", "iifname {1} accept", "drop", "iifname != {1} drop", "iifname {1}"]),
        ("{0} goto {2}_out", ["{0} jump {2}_out", "goto {2}_out", "{0}"]),
        ("{0} saddr != {2} {4}", ["{0} daddr != {2} {4}", "{4}", "{0} saddr {2} {4}", "{0} saddr != {2}"]),
        ("udp dport >= 1024", ["udp sport >= 1024", "", "udp dport < 1024"]),
        ("ct mark & {1} == 0 counter", ["counter", "ct mark & {1} != 0 counter", "ct mark & {1} == 0"]),
        ("ct state invalid,new", ["", "ct state new", "ct state invalid"]),
        ("icmp type {{ a, b }}", ["", "icmp type != {{ a, b }}"]),
        ("return", ["drop", ""]),
        ("tunnel_in", []),
    ],
)
def test_a_rule_has_one_word_swapped_or_one_clause_dropped_or_negated(text, expected):
    assert list(changes(text)) == expected
