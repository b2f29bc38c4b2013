"""Finds the areas, and the test files that a changed file affects."""

import re
from functools import cache
from pathlib import Path

from tests.support.repository.sources import REPOSITORY


def areas() -> list[str]:
    """The folders below tests/ that have a row in the manual. The two tiers with most slow tests are divided."""
    root = REPOSITORY / "tests"
    divided = [path.parent for tier in ("contract", "e2e") for path in sorted(root.glob(f"{tier}/*/__init__.py"))]
    return ["unit", "sim", "migrations", *(str(folder.relative_to(root)) for folder in divided)]


def area_of(test_file: str) -> str:
    return next(area for area in covered() if test_file.startswith(f"tests/{area}/"))


@cache
def covered() -> dict[str, set[str]]:
    """The paths that each area covers, from the table in docs/reference/testing.md."""
    section = (REPOSITORY / "docs/reference/testing.md").read_text().partition("## Areas")[2].partition("\n#")[0]
    rows = re.findall(r"^\| `([\w/]+)` \|.*\|(.*)\|$", section, re.MULTILINE)
    return {area: set(re.findall(r"`(\w[\w/.-]*)`", text)) for area, text in rows}


@cache
def _used_by(file: str) -> set[str]:
    """The helpers that a file imports or runs, its conftest.py files, and the pages and paths that it names."""
    if not file.endswith(".py") or not (REPOSITORY / file).is_file():
        return set()
    text = (REPOSITORY / file).read_text()
    modules = re.findall(r"\btests(?:\.\w+)+", text)
    for package, names in re.findall(r"from (tests[\w.]*) import (\([^)]*|.*)", text):
        modules += [f"{package}.{name}" for name in re.findall(r"\w+", names)]
    pages = {folder + page for page in re.findall(r'"([\w/-]+\.md)"', text) for folder in ("", "docs/")}
    if re.search(r"(?<!def )\bpages\(\)", text):
        pages |= {"docs", *(page.name for page in REPOSITORY.glob("*.md"))}
    conftests = {str(folder / "conftest.py") for folder in Path(file).parents}
    helpers = {module.replace(".", "/") + end for module in modules for end in (".py", "/__main__.py")}
    beside = {str(Path(file).with_name(name)) for name in re.findall(r'with_name\("([\w.]+)"', text)}
    return helpers | beside | set(re.findall(r'"(tests/[\w/.]+)', text)) | pages | conftests


@cache
def _inputs(test_file: str) -> set[str]:
    """The file, and the helpers beside it with all that those use. A test may start a helper by a computed name."""
    folder = (REPOSITORY / test_file).parent
    helpers = (path for path in folder.glob("*.py") if not path.name.startswith("test_"))
    found = {test_file, *(str(path.relative_to(REPOSITORY)) for path in helpers)}
    while new := set().union(*map(_used_by, found)) - found:
        found |= new
    return found


def reads_all_pages(test_file: str) -> bool:
    return "docs" in _inputs(test_file)


def _readers(data: Path) -> set[str]:
    """The code beside a test's data: the files that name its folder or, if none does, all of them."""
    folder = next(folder for folder in data.parents if (REPOSITORY / folder / "__init__.py").exists())
    beside = list((REPOSITORY / folder).glob("*.py"))
    below = data.parent.relative_to(folder).parts
    naming = [each for each in beside if below and below[0] in each.read_text()]
    return {str(each.relative_to(REPOSITORY)) for each in naming or beside}


@cache
def _names(file: str) -> set[str]:
    path = Path(file)
    is_data = file.startswith("tests/") and path.suffix != ".py"
    return {file, *map(str, path.parents), *(_readers(path) if is_data else ())}


def affects(file: str, test_file: str) -> bool:
    """A test's data counts like the code that reads it. Source that no area names, or a lock file, affects all."""
    names = _names(file)
    if names & covered()[area_of(test_file)] or names & _inputs(test_file):
        return True
    is_source = not file.startswith(("tests/", "docs/")) and not file.endswith(".md")
    return is_source and not any(names & paths for paths in covered().values())
