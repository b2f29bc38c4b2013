"""The project's metadata and build files agree with each other and with the installed package."""

import importlib
import importlib.metadata
import re
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.version import build_version
from tests.support.repository.sources import LAB, PRODUCT, REPOSITORY

MAKEFILE = (REPOSITORY / "Makefile").read_text()
TARGETS = set(re.findall(r"^([a-z0-9-]+):.*## ", MAKEFILE, re.MULTILINE))


def named_targets(text: str) -> set[str]:
    """The targets of all `make X` in code (back-quoted, or a line of its own) of a text."""
    return set(re.findall(r"(?:`|^\s*(?:\$ )?)make ([a-z0-9-]+)", text, re.MULTILINE))


@pytest.mark.parametrize("name", ["README.md", "CONTRIBUTING.md"])
def test_documented_make_targets_exist(name: str) -> None:
    named = named_targets((REPOSITORY / name).read_text())
    assert {"demo", "test"} <= named, f"{name} must name the two commands"
    assert named <= TARGETS


def test_make_target_check_detects_an_unknown_target() -> None:
    assert named_targets("run `make frobnicate`, or\n\n    make demo\n") == {"frobnicate", "demo"}
    assert "frobnicate" not in TARGETS


def test_every_makefile_target_has_a_help_line_and_is_phony() -> None:
    phony = re.search(r"^\.PHONY: (.*)$", MAKEFILE, re.MULTILINE)
    assert phony
    rules = set(re.findall(r"^([a-z0-9-]+):", MAKEFILE, re.MULTILINE))
    assert rules == TARGETS == set(phony[1].split())


@pytest.mark.parametrize("name", [*PRODUCT, "bgplb_lab"])
def test_top_level_packages_import_from_this_repository(name: str) -> None:
    """Short top-level names: another distribution's `fsm` must not be what gets imported."""
    folder = LAB if name == "bgplb_lab" else name
    module = importlib.import_module(name)
    assert module.__file__ is not None
    assert Path(module.__file__).resolve() == REPOSITORY / folder / "__init__.py"


def test_every_folder_of_code_is_a_package() -> None:
    """A folder without __init__.py would be left out of the distribution without a word."""
    for root in (*PRODUCT, LAB):
        for path in (REPOSITORY / root).rglob("*.py"):
            assert (path.parent / "__init__.py").exists(), f"{path.parent} holds code but is no package"


def test_command_and_plugin_entry_points_load() -> None:
    distribution = importlib.metadata.distribution("bgplb")
    points = {(point.group, point.name): point for point in distribution.entry_points}
    assert {("console_scripts", "bgplb"), ("bgplb.cli", "lab")} <= set(points)
    for point in points.values():
        assert point.load() is not None


def test_built_package_includes_all_data_files(tmp_path: Path) -> None:
    """Not only in this folder: scenarios and interface files must come along into a wheel."""
    argv = [sys.executable, "setup.py", "-q", "build_py", "-d", str(tmp_path)]
    subprocess.run(argv, cwd=REPOSITORY, check=True, capture_output=True, timeout=60)
    ours = {name: REPOSITORY / name for name in PRODUCT} | {"bgplb_lab": REPOSITORY / LAB}
    data = {
        f"{package}/{path.relative_to(folder)}"
        for package, folder in ours.items()
        for path in folder.rglob("*")
        if path.is_file() and path.suffix not in (".py", ".pyc", ".md")
    }
    assert "bgplb_lab/scenarios/flapping-active.yaml" in data
    assert {name for name in data if not (tmp_path / name).is_file()} == set()
    assert build_version(tmp_path) == build_version()
