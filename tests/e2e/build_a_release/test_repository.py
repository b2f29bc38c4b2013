"""The packages as a repository: a real apt takes them with the right signature, and nothing that was changed."""

import importlib
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.support.repository.sources import REPOSITORY
from tests.support.sites.built import packages

pytestmark = [pytest.mark.early("packages"), pytest.mark.timeout(600)]

KEY = "packages@example.net"


def run(*command: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "LC_ALL": "C.UTF-8"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture
def signed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A repository signed by a key that only this test has."""
    home, folder = tmp_path / "gpg", tmp_path / "repository"
    home.mkdir(mode=0o700)
    monkeypatch.setenv("GNUPGHOME", str(home))
    made = run("gpg", "--batch", "--passphrase", "", "--quick-generate-key", KEY, "ed25519", "sign")
    assert made.returncode == 0, made.stderr
    folder.mkdir()
    for package in packages():
        (folder / package.name).symlink_to(package)
    monkeypatch.syspath_prepend(str(REPOSITORY / "deploy/setup"))
    monkeypatch.syspath_prepend(str(REPOSITORY / "deploy/debian"))
    repository = importlib.import_module("repository")
    repository.index(folder, 0)
    repository.sign(folder, KEY)
    run("gpgconf", "--kill", "all")
    return folder


def apt(repository: Path, place: Path, *words: str) -> subprocess.CompletedProcess[str]:
    """apt-get with folders of its own, which knows this repository alone."""
    (place / "state/lists/partial").mkdir(parents=True, exist_ok=True)
    (place / "cache/archives/partial").mkdir(parents=True, exist_ok=True)
    (place / "list").write_text(f"deb [signed-by={repository}/bgplb.gpg] file:{repository} ./\n")
    settings: Mapping[str, object] = {
        "Dir::Etc::SourceList": place / "list",
        "Dir::Etc::SourceParts": "/dev/null",
        "Dir::State": place / "state",
        "Dir::State::status": "/dev/null",
        "Dir::Cache": place / "cache",
        "APT::Sandbox::User": "root",
    }
    options = [f"--option={name}={value}" for name, value in settings.items()]
    return run("apt-get", *options, *words)


def test_apt_accepts_the_signed_repository(signed: Path, tmp_path: Path) -> None:
    updated = apt(signed, tmp_path, "update")
    assert updated.returncode == 0, updated.stderr
    assert "W:" not in updated.stderr
    fetched = apt(signed, tmp_path, "--print-uris", "--no-install-recommends", "download", "bgplb-gateway")
    (package,) = (each for each in packages() if each.name.startswith("bgplb-gateway_"))
    assert package.name.replace("~", "%7e") in fetched.stdout.replace("~", "%7e"), fetched


def test_apt_rejects_a_tampered_repository(signed: Path, tmp_path: Path) -> None:
    listed = signed / "Packages"
    listed.write_text(listed.read_text().replace("Priority: optional", "Priority: required", 1))
    refused = apt(signed, tmp_path, "update")
    assert refused.returncode != 0
    assert "Hash Sum mismatch" in refused.stderr or "unexpected size" in refused.stderr, refused.stderr
