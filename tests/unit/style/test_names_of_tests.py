"""Commands, guests and tables name tests in strings. Many run rarely, so a wrong name would show late."""

import re
from pathlib import Path

import pytest

from tests.support.repository.sources import REPOSITORY, tracked_files

PATH = re.compile(r"(?<![\w-])(?<!\w/)tests/[\w./*-]*[\w*]")
MODULE = re.compile(r"(?<![\w./-])tests(?:\.\w+)+")
IMPORT = re.compile(r"\bfrom (tests[\w.]*) import (\w+)")
"""This also finds the imports of programs in strings."""
INVENTING = ("tests/unit/docs/test_links.py", "tests/unit/runners/test_slow.py", "tests/unit/runners/test_tiers.py")
"""These make repositories of their own."""
NO_MODULES = ("tests.yaml", "tests.reverse")


def is_module(name: str) -> bool:
    """Whether it is a package, a module, or a name within a module."""
    path = Path(*name.split("."))
    files = (path / "__init__.py", *(f"{each}.py" for each in (path, *path.parents)))
    return any((REPOSITORY / file).is_file() for file in files)


def missing(text: str) -> list[str]:
    paths = [path for path in set(PATH.findall(text)) if not any(REPOSITORY.glob(path))]
    modules = {*MODULE.findall(text), *map(".".join, IMPORT.findall(text))}
    return sorted(paths + [name for name in modules if not (name in NO_MODULES or is_module(name))])


def test_every_named_path_and_module_of_the_tests_exists():
    if (files := tracked_files()) is None:
        pytest.skip("needs a git clone")
    skipped = {Path(__file__), *(REPOSITORY / name for name in INVENTING)}
    found = {file: missing(file.read_text(errors="replace")) for file in set(files) - skipped if file.is_file()}
    assert {str(file.relative_to(REPOSITORY)): names for file, names in found.items() if names} == {}


def test_a_wrong_name_is_found():
    assert missing("tests/sim/test_*.py, python -m tests.sim, tests.support.pinned.may_build, /etc/tests/x.") == []
    assert missing("[a](../tests/gone.py), -m tests.sim.gone") == ["tests.sim.gone", "tests/gone.py"]
    assert missing("from tests import gone; from tests.sim import run") == ["tests.gone"]
