"""Limits a process to a share of one CPU with a cgroup quota (v1 or v2)."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

PERIOD_US = 100_000
_ROOT = Path("/sys/fs/cgroup")


def _cgroup_parent() -> Path:
    """The parent folder for cgroups with a CPU quota. Skips the test if there is none."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    if (_ROOT / "cpu" / "cpu.cfs_quota_us").exists() or (_ROOT / "cpu" / "cpu.shares").exists():
        return _ROOT / "cpu"
    controllers = _ROOT / "cgroup.subtree_control"
    if controllers.exists() and "cpu" in controllers.read_text().split():
        return _ROOT
    pytest.skip("needs the cpu controller of control groups")


@contextmanager
def quota(pid: int, percent: int) -> Iterator[Path]:
    """Limit the process to this share of one CPU during the block. Yields the cgroup's folder."""
    home = _cgroup_parent()
    group = home / f"bgplb-test-{os.getpid()}-{pid}"
    group.mkdir()
    try:
        if (group / "cpu.max").exists():
            (group / "cpu.max").write_text(f"{PERIOD_US * percent // 100} {PERIOD_US}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(PERIOD_US * percent // 100))
        (group / "cgroup.procs").write_text(str(pid))
        yield group
    finally:
        for left in (group / "cgroup.procs").read_text().split():
            (home / "cgroup.procs").write_text(left)
        group.rmdir()


def throttled(group: Path) -> int:
    """The number of periods in which the cgroup was throttled."""
    stat = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(stat["nr_throttled"])
