"""Builds this commit's Debian packages, and a Debian system to install them on, on first use."""

import fcntl
import functools
import os
import platform
import subprocess
import sys
import uuid
from collections.abc import Callable
from pathlib import Path

from tests.support.pinned import BUILD_TIMEOUT_S, outside_time_limit, pinned
from tests.support.repository.sources import REPOSITORY

RUN_VARIABLE = "BGPLB_TEST_RUN"
"""The pytest runs of one `make test-slow` have the same value, and so share their builds."""
_THIS_PROCESS = uuid.uuid4().hex


def build(repository: Path, *options: str, python: str = sys.executable) -> list[Path]:
    """All packages, as `make packages` builds them in a clone."""
    command = [python, str(repository / "deploy/debian/build.py"), *options]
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


def once_per_run(product: Path, make: Callable[[], object]) -> None:
    """Call `make` unless this test run has made `product` already, and nothing has replaced it since."""
    run = os.environ.get(RUN_VARIABLE) or os.environ.get("PYTEST_XDIST_TESTRUNUID") or _THIS_PROCESS
    stamp = product.with_suffix(".run")
    stamp.parent.mkdir(exist_ok=True)
    with outside_time_limit(), stamp.open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not product.exists() or stamp.read_text() != f"{run} {product.stat().st_mtime_ns}":
            make()
            stamp.write_text(f"{run} {product.stat().st_mtime_ns}")


@functools.cache
def packages() -> list[Path]:
    """This checkout's packages. A second build in the same run would delete them under another worker."""
    once_per_run(folder := REPOSITORY / "build/packages", lambda: build(REPOSITORY))
    return sorted(folder.glob("*.deb"))


@functools.cache
def debian() -> str:
    """A minimal root file system of this host's Debian release; skips if it cannot be made."""
    return pinned("debian13" if platform.freedesktop_os_release().get("VERSION_ID") == "13" else "debian")


def in_release_script(code: str) -> None:
    """Run Python statements among the names of deploy/debian/release.py, whose imports would shadow the tests'."""
    command = [sys.executable, "-c", f"from release import *\n{code}"]
    with outside_time_limit():
        subprocess.run(command, cwd=REPOSITORY / "deploy/debian", timeout=BUILD_TIMEOUT_S, check=True)
