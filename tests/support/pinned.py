"""Pinned servers and tools (deploy/setup/pinned.py). Downloads and builds never count against a test's time limit."""

import functools
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import NoReturn

import pytest

MAKER = Path(__file__).resolve().parents[2] / "deploy/setup/pinned.py"
BUILD_TIMEOUT_S = 3600
"""The limit of one download or build, so that a hung one still ends the run."""
BUILT = frozenset(
    {"etcd", "etcd35", "lab-kernel", "debian", "debian11", "debian13", "metallb-controller", "wireguard-go"}
)
"""Components that take a build. The others are only downloaded."""
FIRST_TIER = frozenset({"kubectl", "kube-apiserver", "nft12", "nft13"})
"""The only components that `make test` may download: for its real API server, and to compare versions of nft."""
may_build = True
"""False while test files are imported, and while a test of `make test` runs."""
_FIX = "give this test the marker `slow`"


def outside_time_limit() -> AbstractContextManager[None]:
    """Run a build or a download, which a test of `make test` may not do."""
    assert may_build, f"`make test` builds nothing: {_FIX}"
    return _timer_suspended()


@contextmanager
def _timer_suspended() -> Iterator[None]:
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
    with _timer_suspended():
        return subprocess.run(command, capture_output=True, text=True, check=False)


def pinned(name: str) -> str:
    """The component's path."""
    # Checked even when it is cached: otherwise only a fresh machine would show the mistake.
    assert may_build or name in FIRST_TIER, f"{name} takes a build or a download: {_FIX}"
    done = ensure_built(name)
    if done.returncode != 0:
        unavailable(f"needs {name}: {done.stderr.strip()[-300:] or f'not made within {BUILD_TIMEOUT_S} s'}")
    return done.stdout.splitlines()[-1]


def bundled_etcd() -> str:
    """The path of the etcd that the packages ship."""
    return f"{pinned('etcd35')}/etcd35"


ETCD_TIERS = {"packaged": (), "bundled": pytest.mark.slow, "newer": [pytest.mark.chaos, pytest.mark.root]}
"""The markers for the distribution's etcd, the packages' and the latest."""


def etcd_program(kind: str) -> str:
    return "etcd" if kind == "packaged" else bundled_etcd() if kind == "bundled" else pinned("etcd")
