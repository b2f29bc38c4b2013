"""Tells whether an etcd member has completed its first start."""

from pathlib import Path


def scratch_dir(data_dir: Path) -> Path:
    """Return the directory that exists while `data_dir` is being initialised."""
    return data_dir.with_name(f"{data_dir.name}.prepare")


def is_prepared(data_dir: Path) -> bool:
    """Return whether an etcd data directory holds a member that has completed its first start."""
    return any(data_dir.glob("member/wal/*.wal")) and not scratch_dir(data_dir).exists()
