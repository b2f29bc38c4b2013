"""Pinned servers and tools (deploy/setup/pinned.py). Downloads and builds never count against a test's time limit."""

import functools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

MAKER = Path(__file__).resolve().parents[1] / "deploy/setup/pinned.py"
BUILD_TIMEOUT_S = 3600
"""The limit of one download or build, so that a hung one still ends the run."""
BUILT = frozenset({"etcd", "etcd35", "lab-kernel", "debian", "debian13", "metallb-controller", "wireguard-go"})
"""Components that take a build. The others are only downloaded."""
may_build = True
"""False while a test of `make test` runs."""


@contextmanager
def outside_time_limit() -> Iterator[None]:
    """Suspend the running test's time limit, which is pytest-timeout's interval timer."""
    left_s, _ = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, left_s)


def unavailable(reason: str) -> NoReturn:
    """Skip the test for lack of a component. Under CI=true, fail it."""
    if os.environ.get("CI") == "true":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


@functools.cache
def ensure_built(name: str) -> subprocess.CompletedProcess[str]:
    """Make the component unless it is cached. The make targets do that before they start pytest."""
    command = ["timeout", str(BUILD_TIMEOUT_S), sys.executable, str(MAKER), "--wait", name]
    with outside_time_limit():
        return subprocess.run(command, capture_output=True, text=True, check=False)


def pinned(name: str) -> str:
    """The component's path."""
    # Checked even when it is cached: otherwise only a fresh machine would show the mistake.
    assert may_build or name not in BUILT, f"{name} takes a build: add this test to SYSTEM in tests/tiers.py"
    done = ensure_built(name)
    if done.returncode != 0:
        unavailable(f"needs {name}: {done.stderr.strip()[-300:] or f'not made within {BUILD_TIMEOUT_S} s'}")
    return done.stdout.splitlines()[-1]
