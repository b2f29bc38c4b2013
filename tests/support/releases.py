"""The releases, and a way to run them."""

import compileall
import os
import subprocess
import tomllib
import venv
from pathlib import Path

import pytest

from tests.support.pinned import unavailable

REPOSITORY = Path(__file__).resolve().parents[2]
RELEASES = {
    "0.1.0": "7da83a8",
    "0.2.0": "ab92f21",
    "0.3.0": "efdd1f7",
    "0.4.0": "29697f2",
    "0.5.0": "62a39db",
    "0.6.0": "6b086b7",
    "0.7.0": "db88a5c",
}
"""The commit of each release, oldest first."""
MEMFD_CREATE = (
    "import ctypes, os; os.memfd_create = lambda name, c=ctypes.CDLL(None): c.memfd_create(name.encode(), 1)\n"
)
"""0.7.0's conntrack sync needs this function, which some builds of Python lack. The flag is MFD_CLOEXEC."""
PREVIOUS = os.environ.get("BGPLB_FROM", list(RELEASES)[-1])
"""The release, or any commit, that the rolling upgrade tests start from."""


def unpack(release: str, folder: Path, *paths: str) -> None:
    """Unpack a release or a commit, or only its `paths`, into `folder`. Skips without git history."""
    commit = RELEASES.get(release, release)
    command = ["git", "-C", str(REPOSITORY), "archive", commit, *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode != 0:
        unavailable(f"needs commit {commit} in the git history: {archive.stderr.decode().strip()}")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xC", str(folder)], input=archive.stdout, check=True)


def install(release: str, folder: Path, precompile: bool = True) -> str:
    """Unpack a release or a commit into `folder`/source and return its `bgplb` command. Skips without git history.

    Its virtual environment borrows this one's dependencies, so nothing is downloaded. Python does not process the .pth
    files of a borrowed directory, so no module can come from the editable installation of this checkout.
    """
    source = folder / "source"
    unpack(release, source)
    venv.create(folder, symlinks=True)
    for package in ("fsm", "birdctl", "dataplane", "orchestrator") if precompile else ():
        compileall.compile_dir(source / package, quiet=1)  # on the lab's kernel, the folder is read-only
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "bgplb.pth").write_text(f"{source}\n{source}/deploy/python\n{Path(pytest.__file__).parents[1]}\n")
    if not hasattr(os, "memfd_create"):
        (packages / "memfd.pth").write_text(MEMFD_CREATE)
    metadata = packages / "bgplb-0.1.0.dev0.dist-info"  # 0.1.0 to 0.3.0 read their version here
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: bgplb\nVersion: 0.1.0.dev0\n")
    plugins = tomllib.loads((source / "pyproject.toml").read_text())["project"]["entry-points"]["bgplb.cli"]
    (metadata / "entry_points.txt").write_text("\n".join(["[bgplb.cli]", *map(" = ".join, plugins.items())]))
    command = folder / "bin/bgplb"
    command.write_text(f"#!{folder}/bin/python -I\nfrom orchestrator.cli.main import main\n\nmain()\n")
    command.chmod(0o755)
    return str(command)
