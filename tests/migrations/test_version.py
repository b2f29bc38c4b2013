"""The version tells builds apart, and depends on nothing but the source."""

import re
import shutil
import subprocess
import sys

from packaging.version import Version
from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.version import RELEASE, build_version
from tests.support.releases import RELEASES, REPOSITORY
from tests.support.repository.pages import read_page


def test_cli_and_package_metadata_report_the_build_version():
    version = build_version()
    assert CliRunner().invoke(app, ["--version"]).stdout == f"bgplb {version}\n"
    assert CliRunner().invoke(app, ["version"]).stdout.startswith(f"bgplb {version},")
    assert subprocess.check_output([sys.executable, "setup.py", "-V"], cwd=REPOSITORY, text=True).strip() == version


def test_current_version_is_higher_than_every_released_version():
    versions = [Version(version) for version in (*RELEASES, RELEASE)]
    assert versions == sorted(set(versions))


def test_the_changelog_and_the_upgrade_page_name_every_release():
    assert re.findall(r"^## (\S+)", read_page("CHANGELOG.md").text, re.MULTILINE) == [RELEASE, *reversed(RELEASES)]
    table = read_page("docs/reference/versions.md").section("Versions").text
    assert dict(re.findall(r"^\| (\S+) \| ([0-9a-f]{7}) \|", table, re.MULTILINE)) == RELEASES


def test_the_container_instructions_name_the_current_image():
    for name in ("docs/guides/container.md", "deploy/container/compose.yaml"):
        assert re.findall(r"bgplb:(\d[\w.]+)", (REPOSITORY / name).read_text()) == [RELEASE]


def test_build_version_depends_only_on_the_source(tmp_path):
    for package in ("birdctl", "dataplane", "fsm", "orchestrator", "deploy/lab"):
        shutil.copytree(REPOSITORY / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "fsm/.#core.py").symlink_to("an editor's lock")
    (tmp_path / "fsm/pool/core.py~").touch()
    seen = {build_version(tmp_path)}
    assert seen == {build_version()}
    for name in ("fsm/pool/core.py", "orchestrator/status/page.html", "deploy/lab/verify.py", "birdctl/new.py"):
        with (tmp_path / name).open("a") as file:
            file.write("\n")
        seen.add(build_version(tmp_path))
    (tmp_path / "birdctl/new.py").rename(tmp_path / "birdctl/new2.py")
    assert len(seen | {build_version(tmp_path)}) == 6
