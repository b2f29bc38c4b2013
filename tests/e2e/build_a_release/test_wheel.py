"""A wheel, built from the source distribution, carries the systemd units, monitoring files and fail2ban action."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.internals import resource_directory
from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit
from tests.support.repository.sources import REPOSITORY

pytestmark = pytest.mark.early("packages")

LOCATE = "import sys; from orchestrator.resources import resource_directory; print(resource_directory(sys.argv[1]))"


def build(kind: str, source: Path) -> Path:
    """Call the build back end as pip does, and return the archive."""
    code = f"from setuptools import build_meta; build_meta.build_{kind}('dist')"
    with outside_time_limit():
        subprocess.run([sys.executable, "-c", code], cwd=source, check=True, timeout=BUILD_TIMEOUT_S)
    (archive,) = (source / "dist").iterdir()
    return archive


def files(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_a_wheel_has_the_same_resources_as_a_checkout(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns(".*", "build", "dist", "docs", "tests", "__pycache__", "*.egg-info")
    clone = shutil.copytree(REPOSITORY, tmp_path / "clone", ignore=ignored, symlinks=True)
    subprocess.run(["tar", "-xf", build("sdist", clone)], cwd=tmp_path, check=True)
    (source,) = tmp_path.glob("bgplb-*")
    installed = tmp_path / "installed"
    shutil.unpack_archive(build("wheel", source), installed, "zip")
    examples = {"systemd": "etcd.service.d/bgplb.conf", "monitoring": "dashboard.json", "fail2ban": "bgplb.py"}
    for name, example in examples.items():
        found = Path(subprocess.check_output([sys.executable, "-Sc", LOCATE, name], cwd=installed, text=True).strip())
        assert found.is_relative_to(installed)
        assert (found / example).is_file()
        assert files(found) == files(resource_directory(name))
