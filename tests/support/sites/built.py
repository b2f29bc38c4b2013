"""Builds this commit's Debian packages, and a Debian system to install them on, on first use."""

import fcntl
import functools
import os
import platform
import subprocess
import sys
import uuid
from pathlib import Path

from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit, pinned
from tests.support.repository.sources import REPOSITORY


def build(repository: Path, *options: str) -> list[Path]:
    """All packages, as `make packages` builds them in a clone."""
    command = [sys.executable, str(repository / "deploy/debian/build.py"), *options]
    with outside_time_limit():
        done = subprocess.run(command, timeout=BUILD_TIMEOUT_S, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return sorted((repository / "build/packages").glob("*.deb"))


def rebuild(folder: Path, *options: str) -> Path:
    """Build the committed source with a higher version in `folder`, and return the packages' folder."""
    subprocess.run(["git", "clone", "--quiet", REPOSITORY, folder], check=True)
    author = "-c", "user.name=test", "-c", "user.email=test@example.net"
    subprocess.run(["git", "-C", folder, *author, "commit", "--quiet", "--allow-empty", "-mrebuild"], check=True)
    build(folder, *options)
    return folder / "build/packages"


@functools.cache
def packages() -> list[Path]:
    """This checkout's packages, built once per test run: a second build would delete them under another worker."""
    run = os.environ.get("PYTEST_XDIST_TESTRUNUID") or uuid.uuid4().hex
    stamp = REPOSITORY / "build/packages.run"
    stamp.parent.mkdir(exist_ok=True)
    with outside_time_limit(), stamp.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if stamp.read_text() != run:
            build(REPOSITORY)
            stamp.write_text(run)
    return sorted((REPOSITORY / "build/packages").glob("*.deb"))


@functools.cache
def debian() -> str:
    """A minimal root file system of this host's Debian release; skips if it cannot be made."""
    return pinned("debian13" if platform.freedesktop_os_release().get("VERSION_ID") == "13" else "debian")


def in_release_script(code: str) -> None:
    """Run Python statements among the names of deploy/debian/release.py, whose imports would shadow the tests'."""
    command = [sys.executable, "-c", f"from release import *\n{code}"]
    with outside_time_limit():
        subprocess.run(command, cwd=REPOSITORY / "deploy/debian", timeout=BUILD_TIMEOUT_S, check=True)
