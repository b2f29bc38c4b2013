"""The built packages, unpacked: what is in them, and that nothing of the machine that built them is."""

import re
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from orchestrator.version import build_version
from tests.packages.built import build, packages
from tests.style.sources import REPOSITORY

pytestmark = [pytest.mark.servers, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All of them in one folder, as on a machine that has all roles."""
    folder = tmp_path_factory.mktemp("unpacked")
    for package in packages():
        subprocess.run(["dpkg-deb", "--extract", str(package), str(folder)], check=True)
    return folder


def test_packages_contain_exactly_the_locked_dependencies(unpacked: Path) -> None:
    lock = (REPOSITORY / "requirements-run.lock").read_text()
    locked = {name.lower(): version for name, version in re.findall(r"^([\w.-]+)==(\S+)", lock, re.MULTILINE)}
    (place,) = unpacked.glob("usr/lib/bgplb/lib/python3.*/site-packages")
    found = {re.sub(r"[-_.]+", "-", each.name).lower(): each.version for each in distributions(path=[str(place)])}
    assert found["bgplb"] == build_version(place) == build_version()
    del locked["setuptools"], found["bgplb"]  # what only builds, and what was built
    assert found == locked


def test_packaged_agent_selects_the_private_wireguard_go(unpacked: Path) -> None:
    (program,) = unpacked.rglob("wireguard-go")
    script = "from dataplane.host.programs import path_of; print(path_of('wireguard-go'), end='')"
    assert subprocess.check_output([unpacked / "usr/lib/bgplb/bin/python3", "-IBc", script], text=True) == str(program)
    assert "-bgplb" in subprocess.check_output([program, "--version"], text=True)
    assert "Permission is hereby granted" in (unpacked / "usr/share/doc/bgplb/copyright.wireguard-go").read_text()


def test_declared_libc_version_covers_every_bundled_wheel(unpacked: Path) -> None:
    tags = [tag for wheel in unpacked.rglob("WHEEL") for tag in re.findall(r"^Tag: (.*)", wheel.read_text(), re.M)]
    needed = {(int(major), int(minor)) for major, minor in re.findall(r"manylinux_(\d+)_(\d+)_", " ".join(tags))}
    assert needed
    (main,) = (package for package in packages() if package.name.startswith("bgplb_"))
    depends = subprocess.check_output(["dpkg-deb", "--field", main, "Depends"], text=True)
    (declared,) = re.findall(r"libc6 \(>= (\d+)\.(\d+)\)", depends)
    assert max(needed) <= tuple(map(int, declared))


def test_packages_contain_no_build_host_paths(unpacked: Path) -> None:
    ours = {str(REPOSITORY), sys.prefix, sys.base_prefix, "bgplb-packages-"} - {"/usr"}
    named = {
        path: name
        for path in unpacked.rglob("*")
        if path.is_file() and not path.is_symlink()
        for name in ours
        if name.encode() in path.read_bytes()
    }
    assert named == {}


def test_each_systemd_unit_ships_in_exactly_one_debian_package() -> None:
    listed = [
        subprocess.run(["dpkg-deb", "--contents", str(package)], capture_output=True, text=True, check=True).stdout
        for package in packages()
    ]
    found = sorted(re.findall(r"/usr/lib/systemd/system/(.+[^/])$", "".join(listed), re.MULTILINE))
    units = REPOSITORY / "deploy/systemd"
    assert found == sorted(str(path.relative_to(units)) for path in units.rglob("*") if path.is_file())
    assert {line.split()[1] for text in listed for line in text.splitlines()} == {"root/root"}


@pytest.mark.chaos
def test_the_same_commit_gives_the_same_packages(tmp_path: Path) -> None:
    """In another folder, from files with other times, and for another user's habits."""
    clone = tmp_path / "clone"
    left_out = shutil.ignore_patterns(".venv", "build", "__pycache__", ".*_cache", ".hypothesis")
    shutil.copytree(REPOSITORY, clone, ignore=left_out, copy_function=shutil.copy, symlinks=True)
    again = {path.name: path.read_bytes() for path in build(clone)}
    first = {path.name: path.read_bytes() for path in packages()}
    assert list(again) == list(first)
    assert [name for name in first if again[name] != first[name]] == []
