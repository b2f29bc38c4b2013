"""What the packages are built from: versions, control fields and maintainer scripts, without building any."""

import json
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import pytest

from tests.support.repository.sources import REPOSITORY, load_script

FOLDER = REPOSITORY / "deploy" / "debian"
SCRIPTS = sorted(FOLDER.glob("*.p*[tm]"))
STANZAS = {text.split()[1]: text for text in (FOLDER / "control").read_text().split("\n\n")}


@pytest.fixture
def build(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """The script that builds; it finds its neighbours by a path of its own."""
    monkeypatch.setattr(sys, "path", [str(FOLDER), *sys.path])
    return load_script(FOLDER / "build.py")


@pytest.mark.parametrize(("pin", "folder"), [("wireguard-go", "wireguard-go"), ("etcd35", "etcd-3.5")])
def test_the_sbom_names_each_patch_of_a_go_program(build, pin, folder, tmp_path, monkeypatch):
    pinned = build.contents.pinned
    for name in (pin, "copyright", "modules"):
        (tmp_path / name).write_text(json.dumps({pinned.PROGRAMS[pin].module: "v1.0.0", "stdlib": "1.24"}))
    monkeypatch.setattr(pinned, "shipped", lambda *_: tmp_path)
    patched, other = build.contents.go_program(pin, "amd64", tmp_path / "program", tmp_path / "licences")
    named = {x["name"]: x["description"] for patch in patched["pedigree"]["patches"] for x in patch["resolves"]}
    assert {REPOSITORY / name for name in named} == set(REPOSITORY.glob(f"deploy/setup/{folder}/*.patch"))
    assert all(text.endswith(".") for text in named.values()) and "pedigree" not in other


def test_later_builds_have_higher_dpkg_versions(build: ModuleType) -> None:
    versions = [
        build.version_of("0.1.0.dev0", 1_800_000_000, "ffffffffff", False),
        build.version_of("0.1.0.dev0", 1_800_000_000, "ffffffffff", False, 1_800_000_009),
        build.version_of("0.1.0.dev0", 1_800_000_000, "ffffffffff", True),
        build.version_of("0.1.0.dev0", 1_800_000_001, "0000000000", False),
        build.version_of("0.1.0rc1", 1_800_000_002, "0000000000", False),
        build.version_of("0.1.0", 1_800_000_003, "0000000000", False),
        build.version_of("0.1.1.dev0", 1_800_000_004, "0000000000", False),
        build.version_of("0.4.0.dev0", 1_700_000_000, "0000000000", False),
        build.version_of("0.10.0", 1_800_000_005, "0000000000", False),
    ]
    for older, newer in pairwise(versions):
        assert subprocess.run(["dpkg", "--compare-versions", older, "lt", newer]).returncode == 0, (older, newer)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.name)
def test_maintainer_scripts_are_valid_shell(script: Path) -> None:
    text = script.read_text()
    assert text.startswith("#!/bin/sh\n")
    assert "\nset -e\n" in text
    text = text.replace("@functions@\n", (FOLDER / "functions.sh").read_text())
    done = subprocess.run(["sh", "-n"], input=text, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_no_package_maintainer_script_directly_enables_or_starts_a_unit() -> None:
    """Only `resume_units` does, and only the units that an earlier removal has disabled."""
    assert len(SCRIPTS) == 11
    for script in SCRIPTS:
        spoken = re.sub(r"echo .*", "", script.read_text())
        assert not re.search(r"systemctl.* (start|restart|try-restart|enable|preset|unmask)\b", spoken), script.name


def test_no_package_pulls_in_a_service_or_a_runtime() -> None:
    asked = " ".join(re.findall(r"^(?:Depends|Recommends): (.*)$", "\n".join(STANZAS.values()), re.MULTILINE))
    foreign = {name for name in re.findall(r"(?<!\S)[a-z][\w.-]+", asked) if not name.startswith("bgplb")}
    assert foreign == {"netbase", "systemd", "systemd-sysusers"}


def test_each_host_directory_has_the_dependencies_of_its_packages(build: ModuleType) -> None:
    for names in build.HOSTS.values():
        required = re.findall(r"(bgplb\S*) \(= @version@\)", "".join(STANZAS[name] for name in names))
        assert "bgplb" in required
        assert set(required) <= set(names)
