"""Selects the etcd that a lab's members run."""

import os
import shutil
import sys
from pathlib import Path

from bgplb_lab import control, programs
from bgplb_lab.topology import Auth

NAME = "etcd35"
"""The packages' etcd in `deploy/setup/pinned.py`."""


def select(auth: Auth) -> dict[str, Path]:
    """Return the packages' etcd, by name, if it has been built and the lab has roles, which only it enforces."""
    if auth is Auth.NONE or not programs.PINNED_SCRIPT.exists():  # a wheel does not include the script
        return {}
    command = [sys.executable, str(programs.PINNED_SCRIPT), "--cached", NAME]
    folder = control.run(command, extra_environment=os.environ).strip()
    return {NAME: Path(folder, NAME)} if folder else {}


def binds(programs_folder: Path) -> list[list[str]]:
    """Return the bind mount that covers the distribution's program on a member's host."""
    selected, installed = programs_folder / NAME, shutil.which("etcd", path=control.SERVICE_PATH)
    return [[str(selected.readlink()), installed]] if installed and selected.is_symlink() else []
