"""The lock files include every transitive dependency, for each supported Python version."""

import re
import sys
import tomllib
from collections.abc import Callable, Iterable
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from tests.support.repository.banned import imported_names
from tests.support.repository.sources import PRODUCT, REPOSITORY, sources

ALL, RUN = "requirements.lock", "requirements-run.lock"
PYTHONS = ("3.15",)
PROJECT = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
EXTRAS = PROJECT["project"]["optional-dependencies"]
WANTED = [*PROJECT["project"]["dependencies"], *PROJECT["build-system"]["requires"], *EXTRAS["kubernetes"]]
WANTED_BY_DEVELOPERS = EXTRAS["dev"]
Needs = Callable[[str], Iterable[str]]


def locked(text: str) -> dict[str, Requirement]:
    """The requirements of a lock by name."""
    lines = re.findall(r"^([^\s#-].*?)(?: \\| --hash.*)?$", text, re.MULTILINE)
    return {canonicalize_name(requirement.name): requirement for requirement in map(Requirement, lines)}


def requirements_of(name: str) -> Iterable[str]:
    """The installed package's requirements."""
    return metadata.requires(name) or ()


def unsatisfied_requirements(
    lock: dict[str, Requirement], wanted: Iterable[str], python: str, needs: Needs = requirements_of
) -> list[str]:
    """Requirements of `wanted` or of a locked package that the lock does not satisfy on this Python."""
    asked_by = [("pyproject.toml", "", line) for line in wanted]
    # An extra that is asked for is locked with its name, so one look at each package finds all.
    asked_by += [
        (name, extra, each) for name, pin in lock.items() for extra in ("", *pin.extras) for each in needs(name)
    ]
    found = set()
    for asker, extra, line in asked_by:
        asked = Requirement(line)
        here = {"python_version": python, "python_full_version": f"{python}.0", "extra": extra}
        if asked.marker and not asked.marker.evaluate(here):
            continue
        pin = lock.get(canonicalize_name(asked.name))
        if pin is None or not asked.extras <= pin.extras:
            found.add(f"{asker} asks for {line}")
        elif not asked.specifier.contains(str(pin.specifier).removeprefix("=="), prereleases=True):
            found.add(f"{asker} asks for {line}, locked is {pin}")
    return sorted(found)


LOCKS = {name: locked((REPOSITORY / name).read_text()) for name in (ALL, RUN)}


@pytest.mark.parametrize("python", PYTHONS)
@pytest.mark.parametrize(("name", "wanted"), [(ALL, WANTED + WANTED_BY_DEVELOPERS), (RUN, WANTED)], ids=[ALL, RUN])
def test_lock_file_covers_all_transitive_dependencies(name: str, wanted: list[str], python: str) -> None:
    assert unsatisfied_requirements(LOCKS[name], wanted, python) == [], "run `make lock`"


def test_installed_versions_match_the_lock_file() -> None:
    """Otherwise the test above would read the requirements of other versions."""
    versions = {name: f"=={metadata.version(name)}" for name in LOCKS[ALL]}
    assert versions == {name: str(pin.specifier) for name, pin in LOCKS[ALL].items()}, "run `make setup`"
    for name in LOCKS[ALL]:
        supported = SpecifierSet(metadata.metadata(name).json.get("requires_python", ""))
        assert [python for python in PYTHONS if not supported.contains(f"{python}.0")] == [], name


def blocks(name: str) -> set[str]:
    """Each pin of a lock with its hashes."""
    return set(re.findall(r"^\w.*(?:\n {4}.*)*", (REPOSITORY / name).read_text(), re.MULTILINE))


def test_runtime_lock_is_a_subset_of_the_development_lock() -> None:
    assert blocks(RUN) < blocks(ALL)
    assert {"pytest", "mypy", "pip-audit"} & set(LOCKS[RUN]) == set()


def test_runtime_lock_covers_all_product_imports() -> None:
    packages = metadata.packages_distributions()
    names = {name for source in sources(*PRODUCT) for name in imported_names(source.tree).values()}
    imported = {name.split(".")[0] for name in names} - {*sys.stdlib_module_names, *PRODUCT}
    assert {"grpc", "structlog"} <= imported
    lacking = {name for name in imported if not {canonicalize_name(each) for each in packages[name]} & set(LOCKS[RUN])}
    assert lacking == set()


@pytest.mark.parametrize("name", [ALL, RUN])
def test_lock_file_has_hashes_only_binaries_and_no_urls(name: str) -> None:
    text = (REPOSITORY / name).read_text()
    assert text.startswith("--only-binary :all:\n"), "building a package fetches whatever builds it"
    assert [block.split()[0] for block in blocks(name) if "--hash=sha256:" not in block] == []
    assert "://" not in text


def test_lock_check_detects_missing_and_outdated_dependencies() -> None:
    """The cases are a missing extra, an outdated version, and a package that only one Python version needs."""
    needs = {
        "auditor": ["cache[files]>=2", "backport; python_version < '3.12'"],
        "cache": ["store>=1; extra == 'files'", "never; extra == 'other'"],
    }
    lock = locked(
        "auditor==1 \\\n    --hash=sha256:00\ncache[files]==2 \\\n    --hash=sha256:00\nstore==1\nbackport==1\n"
    )

    def missing(python: str = "3.13", **changed: str) -> list[str]:
        changes = {name: Requirement(line) for name, line in changed.items() if line}
        left = {name: pin for name, pin in lock.items() if name not in changed} | changes
        return unsatisfied_requirements(left, ["auditor"], python, lambda name: needs.get(name, []))

    assert missing() == missing(backport="") == []
    assert missing("3.11", backport="") == ["auditor asks for backport; python_version < '3.12'"]
    assert missing(store="") == ["cache asks for store>=1; extra == 'files'"]
    assert missing(cache="cache==2") == ["auditor asks for cache[files]>=2"]
    assert missing(cache="cache[files]==1") == ["auditor asks for cache[files]>=2, locked is cache[files]==1"]
    assert missing(auditor="") == ["pyproject.toml asks for auditor"]
