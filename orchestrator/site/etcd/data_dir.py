"""Tells whether an etcd member has completed its first start, and clears away what remains of a damaged one."""

import shutil
from pathlib import Path


def scratch_dir(data_dir: Path) -> Path:
    """Return the directory that exists while `data_dir` is being initialised."""
    return data_dir.with_name(f"{data_dir.name}.prepare")


def previous_dir(data_dir: Path) -> Path:
    """Return the directory with the data of this server's previous member."""
    return data_dir.with_name(f"{data_dir.name}.previous")


def restored_dir(data_dir: Path) -> Path:
    """Return the directory in which a takeover builds the next `data_dir`."""
    return data_dir.with_name(f"{data_dir.name}.restored")


def is_prepared(data_dir: Path) -> bool:
    """Return whether an etcd data directory holds a member that has completed its first start."""
    return any(data_dir.glob("member/wal/*.wal")) and not scratch_dir(data_dir).exists()


def set_remains_aside(data_dir: Path) -> Path | None:
    """Leave a member without data if its log or its database is missing, and return where the rest is kept."""
    member = data_dir / "member"
    has_log = any(member.glob("wal/*.wal"))
    has_database = (member / "snap/db").exists()
    # Until its first snapshot, etcd rebuilds the database from the log.
    if not member.exists() or (has_log and (has_database or not any(member.glob("snap/*.snap")))):
        return None
    remains = data_dir / "member.damaged"
    shutil.rmtree(remains, ignore_errors=True)
    return member.rename(remains)
