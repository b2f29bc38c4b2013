"""Finds the areas of slow tests that changed files affect."""

import re
from functools import cache
from pathlib import Path

from tests.support.repository.sources import REPOSITORY
from tests.support.runners.tiers import AREAS


@cache
def covered() -> dict[str, list[str]]:
    """The paths that each area covers, from the table in docs/reference/testing.md."""
    section = (REPOSITORY / "docs/reference/testing.md").read_text().partition("## Areas")[2].partition("\n#")[0]
    rows = re.findall(r"^\| `([\w-]+)` \|(.*)$", section, re.MULTILINE)
    return {area: re.findall(r"`(\w[\w/.-]*)`", text) for area, text in rows}


@cache
def _used_by(file: str) -> set[str]:
    """The helpers that a file imports or runs, its conftest.py files, and the pages that it names."""
    if not file.endswith(".py") or not (REPOSITORY / file).is_file():
        return set()
    text = (REPOSITORY / file).read_text()
    modules = re.findall(r"\btests(?:\.\w+)+", text)
    for package, names in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", text):
        modules += [f"{package}.{name}" for name in re.findall(r"\w+", names)]
    pages = {folder + page for page in re.findall(r'"([\w/-]+\.md)"', text) for folder in ("", "docs/")}
    conftests = {str(folder / "conftest.py") for folder in Path(file).parents}
    return {f"{module.replace('.', '/')}.py" for module in modules} | pages | conftests


@cache
def _inputs(area: str) -> set[str]:
    files = (path for entry in AREAS[area] for path in (REPOSITORY / entry, *(REPOSITORY / entry).rglob("*.py")))
    found = {str(path.relative_to(REPOSITORY)) for path in files}
    while new := set().union(*map(_used_by, found)) - found:
        found |= new
    return found | set(covered()[area])


def _readers(data: Path) -> set[str]:
    """The code beside a test's data: the files that name its folder or, if none does, all of them."""
    beside = list(REPOSITORY.joinpath(*data.parts[:2]).rglob("*.py"))
    folder = data.parts[2:-1]
    naming = [each for each in beside if folder and folder[0] in each.read_text()]
    return {str(each.relative_to(REPOSITORY)) for each in naming or beside}


@cache
def affected_by(file: str) -> set[str]:
    """A test's data counts like the code that reads it. Source that no area names, or a lock file, affects all."""
    if file in ("Makefile", "tests/support/runners/tiers.py"):  # they select and start tests, but are no input to one
        return {"tooling"}
    path = Path(file)
    names = {file, *map(str, path.parents)}
    if (is_test := file.startswith("tests/")) and path.suffix != ".py":
        names |= _readers(path)
    areas = {area for area in AREAS if names & _inputs(area)}
    return areas if areas or is_test or path.suffix == ".md" else set(AREAS)
