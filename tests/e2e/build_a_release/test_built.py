"""The built packages, unpacked: what is in them, and that nothing of the machine that built them is."""

import re
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from tests.support.internals import build_version, open_advisories
from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import build, packages

pytestmark = [pytest.mark.early("packages"), pytest.mark.timeout(600)]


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
    (place,) = unpacked.glob("usr/lib/bgplb/package/lib/python3.*/site-packages")
    found = {re.sub(r"[-_.]+", "-", each.name).lower(): each.version for each in distributions(path=[str(place)])}
    assert found["bgplb"] == build_version(place) == build_version()
    del locked["setuptools"], found["bgplb"]  # what only builds, and what was built
    assert found == locked


def test_go_programs_come_with_their_licences_and_etcd_with_its_fixes(unpacked: Path) -> None:
    (program,) = unpacked.glob("usr/lib/bgplb/*/libexec/wireguard-go")
    assert "-bgplb" in subprocess.check_output([program, "--version"], text=True)
    assert "Permission is hereby granted" in (unpacked / "usr/share/doc/bgplb/copyright.wireguard-go").read_text()
    assert "go.etcd.io/bbolt" in (unpacked / "usr/share/doc/bgplb-orchestrator/copyright.etcd").read_text()
    version = subprocess.check_output([unpacked / "usr/bin/bgplb-etcd", "--version"], text=True).split()[2]
    assert version.startswith("3.5.") and not open_advisories(version)


def test_packages_contain_the_fail2ban_action_where_the_manual_says(unpacked: Path) -> None:
    (path,) = re.findall(r"`/(usr/share/\S+/bgplb\.py)`", (REPOSITORY / "docs/guides/fail2ban.md").read_text())
    assert (unpacked / path).read_text() == (REPOSITORY / "deploy/fail2ban/bgplb.py").read_text()


@pytest.mark.smoke
def test_a_servers_packages_fit_in_80_mib() -> None:
    assert sum(package.stat().st_size for package in packages()) <= 80 * 2**20


def test_packages_contain_no_build_host_paths(unpacked: Path) -> None:
    ours = {str(REPOSITORY), sys.prefix, sys.base_prefix, "bgplb-packages-"} - {"/usr"}
    named = {
        path: name
        for path in unpacked.rglob("*")
        if path.is_file() and not path.is_symlink()
        for name in ours
        if re.search(re.escape(name.encode()) + rb"(?!\.)", path.read_bytes())  # /root/bgplb.tar.gz is an example
    }
    assert named == {}


def test_each_systemd_unit_ships_in_exactly_one_debian_package() -> None:
    listed = [
        subprocess.run(["dpkg-deb", "--contents", str(package)], capture_output=True, text=True, check=True).stdout
        for package in packages()
    ]
    found = sorted(re.findall(r"/usr/lib/systemd/system/(.+[^/])$", "".join(listed), re.MULTILINE))
    units = REPOSITORY / "deploy/systemd"
    assert found == sorted(path.name for path in units.glob("bgplb-*")), "and none changes a unit of the host"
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
