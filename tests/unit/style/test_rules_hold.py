"""Every file in the repository follows the style rules."""

import ast
import re
from collections.abc import Callable

import pytest

from tests.support import internals
from tests.support.releases import RELEASES
from tests.support.repository import banned, shape
from tests.support.repository.sources import LAB, PRODUCT, REPOSITORY, Finding, Source, report, sources, tracked_files
from tests.unit.style import programs


def check(rule: Callable[[Source], list[Finding]], *folders: str) -> None:
    """Run a rule over folders; it must have looked at something and found nothing."""
    files = list(sources(*folders))
    assert files, f"no Python files in {folders}"
    findings = [finding for source in files for finding in rule(source)]
    assert not findings, report(findings)


def test_product_and_lab_make_no_banned_calls() -> None:
    check(banned.banned_calls, *PRODUCT, LAB)


def test_only_listed_programs_are_started() -> None:
    check(programs.started_programs, *PRODUCT)


def test_only_the_migrations_name_a_release() -> None:
    release = re.compile(rf"(?<![\d.])({'|'.join(map(re.escape, RELEASES))})(?!\.?\d)")
    naming = {source.path for source in sources(*PRODUCT) if release.search(source.text)}
    assert {path.rpartition("/")[0] for path in naming} == {"orchestrator/migrations"}, sorted(naming)


def test_no_test_file_is_imported() -> None:
    """What several test files share belongs in a module beside them, or in tests/support."""
    imports_test = re.compile(r"\b(from|import) tests\.[\w.]*\btest_|\bfrom tests[\w.]* import [\w, ]*\btest_")
    files = list((REPOSITORY / "tests").rglob("*.py"))
    assert files and [str(path) for path in files if imports_test.search(path.read_text())] == []


def test_journeys_import_no_internals() -> None:
    """tests/support/internals.py has what they need beyond the documented API."""
    found = []
    for source in sources("tests/e2e"):
        modules = [node.module for node in source.nodes if isinstance(node, ast.ImportFrom)]
        modules += [name.name for node in source.nodes if isinstance(node, ast.Import) for name in node.names]
        found += [(source.path, module) for module in modules if module.partition(".")[0] in PRODUCT]
    assert [(path, module) for path, module in found if module != "orchestrator.api"] == []


def test_the_internals_that_journeys_use_exist() -> None:
    """They are imported lazily, so only a slow test would notice a renamed one."""
    for name in list(vars(internals)):
        assert hasattr(internals, name)


def test_tracked_files_contain_no_forbidden_words() -> None:
    files = tracked_files()
    if files is None:
        pytest.skip("needs a git clone")
    findings = []
    for path in files:
        if path.is_symlink() or not path.is_file():
            continue
        name = path.relative_to(REPOSITORY).as_posix()
        findings += shape.forbidden_words(name, name) + shape.forbidden_words(name, path.read_text(errors="replace"))
    assert not findings, report(findings)
