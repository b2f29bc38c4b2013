"""The parts of `make mutants` that need no mutation tool: its list of targets, and when it fails."""

import tomllib

import pytest

from tests.support.mutants.report import EQUIVALENT, Result, problems, summary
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
