"""The audit's search for newer patch releases, with the real go and pip, and registries in a folder."""

import json
import os
import re
import zipfile
from pathlib import Path

import pytest
from rattler import Channel

from tests.support.daemons.box import need
from tests.support.repository.sources import REPOSITORY, SETUP, load_script

pytestmark = pytest.mark.slow
ETCD = "go.etcd.io/etcd/server/v3"


class Registries:
    """At first they have exactly what is pinned."""

    def __init__(self, folder: Path, audit) -> None:
        self.folder, self.pins = folder, audit.patch_releases.go_pins()
        (folder / "wheels").mkdir()
        for pin in self.pins:
            self.publish_go(pin.name, pin.version)
        self.publish_wheel("some_library", "1.2.3")
        self.publish_wheel("its_core", "2.0")
        self.python = audit.patch_releases.pinned.PROGRAMS["python-amd64"].version
        self.publish_python(self.python)

    def publish_python(self, *versions: str) -> None:
        fields = {"name": "python", "build": "0", "build_number": 0, "depends": [], "subdir": "linux-64"}
        packages = {f"python-{each}-0.conda": {**fields, "version": each} for each in versions}
        (place := self.folder / "conda/linux-64").mkdir(parents=True, exist_ok=True)
        (place / "repodata.json").write_text(json.dumps({"packages": {}, "packages.conda": packages}))

    def publish_go(self, name: str, version: str) -> None:
        if name == "go":
            name, version = "golang.org/toolchain", f"0.0.1-go{version}.linux-amd64"
        (place := self.folder / "go" / name / "@v").mkdir(parents=True, exist_ok=True)
        (place / f"v{version}.info").write_text(json.dumps({"Version": f"v{version}"}))
        (place / f"v{version}.mod").write_text(f"module {name}\n")
        (place / "list").write_text("".join(f"{each.stem}\n" for each in place.glob("*.info")))

    def publish_wheel(self, name: str, version: str, fields: str = "") -> None:
        with zipfile.ZipFile(self.folder / f"wheels/{name}-{version}-py3-none-any.whl", "w") as wheel:
            metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{fields}"
            wheel.writestr(f"{name}-{version}.dist-info/METADATA", metadata)
            wheel.writestr(f"{name}-{version}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")

    def pinned(self, folder: str, name: str, minors: int = 0, patches: int = 0) -> str:
        (version,) = (pin.version for pin in self.pins if (pin.file.parent.name, pin.name) == (folder, name))
        major, minor, patch = map(int, version.split("."))
        return f"{major}.{minor + minors}.{patch + patches}"


@pytest.fixture
def audit(tmp_path, monkeypatch):
    need("go")
    script = load_script(REPOSITORY / SETUP / "audit.py")
    script.SHIPPED_LOCK = tmp_path / "lock"
    script.SHIPPED_LOCK.write_text("some-library[extra]==1.2.3 \\\n    --hash=sha256:00\nits-core==2.0\n")
    monkeypatch.setattr(script, "audit_lock", lambda options, lock: 0)
    monkeypatch.setattr(script.patch_releases.conda_package, "CHANNEL", Channel((tmp_path / "conda").as_uri()))
    go = {"GOPROXY": (tmp_path / "go").as_uri(), "GOSUMDB": "off", "GOMODCACHE": tmp_path / "cache", "GOENV": "off"}
    pip = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": tmp_path / "wheels", "PIP_CONFIG_FILE": os.devnull}
    for name, value in (go | pip).items():
        monkeypatch.setenv(name, str(value))
    return script


@pytest.fixture
def registries(tmp_path, audit):
    return Registries(tmp_path, audit)


def test_a_new_minor_release_a_prerelease_and_an_uninstallable_one_pass(audit, registries, capsys):
    registries.publish_go(ETCD, registries.pinned("etcd-3.5", ETCD, minors=1, patches=1))
    registries.publish_go(ETCD, registries.pinned("etcd-3.5", ETCD, patches=1) + "-rc.0")
    registries.publish_go("go", registries.pinned("etcd-3.5", "go", minors=1))
    registries.publish_wheel("some_library", "1.3.0")
    registries.publish_python(registries.python, "3.15.99rc1", "3.16.99")
    registries.publish_wheel("some_library", "1.2.3", "Requires-Dist: its-core==2.0\n")
    registries.publish_wheel("its_core", "2.0.1")
    assert audit.main(["--patches"]) == 0
    assert "no pins have a newer patch release" in capsys.readouterr().out


def test_each_pin_with_a_newer_patch_release_fails_the_audit(audit, registries, capsys):
    registries.publish_go(ETCD, etcd := registries.pinned("etcd-3.5", ETCD, patches=100))
    registries.publish_go("go", go := registries.pinned("etcd-3.5", "go", patches=1))
    registries.publish_wheel("some_library", "1.2.10")
    registries.publish_python(registries.python, "3.15.99")
    assert audit.main(["--patches"]) == 1
    assert set(re.findall(r"([\w.-]+/go.mod|lock|packages.txt): (\S+) \S+: (\S+) is out", capsys.readouterr().err)) == {
        ("etcd-3.5/go.mod", ETCD, etcd),
        ("etcd-3.5/go.mod", "go", go),
        ("wireguard-go/go.mod", "go", go),
        ("packages.txt", "python", "3.15.99"),
        ("lock", "some-library", "1.2.10"),
    }


@pytest.mark.parametrize("lost", ["go", "wheels", "conda"])
def test_a_registry_without_an_answer_is_no_pass(audit, registries, capsys, lost):
    (registries.folder / lost).rename(registries.folder / "away")
    assert audit.main(["--patches"]) == 8
    assert "patch releases: not checked" in capsys.readouterr().out
