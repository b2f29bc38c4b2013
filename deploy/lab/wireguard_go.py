"""Selects the wireguard-go that lab hosts run, and names the one that they are running."""

import os
import shutil
import sys
from pathlib import Path

from bgplb_lab import control, programs
from bgplb_lab.errors import MissingPrerequisite

NAME = "wireguard-go"
VARIABLE = "BGPLB_LAB_WIREGUARD_GO"
"""The path of a wireguard-go to run instead of the pinned one."""


def select() -> dict[str, Path]:
    """Return the program that replaces the distribution's, by name. The pinned one counts only if it has been built."""
    if path := os.environ.get(VARIABLE):
        if not Path(path).is_file():
            raise MissingPrerequisite(f"{VARIABLE} names {path}, which is not a file")
        return {NAME: Path(path).absolute()}
    if programs.PINNED_SCRIPT.exists():  # a wheel does not include the script
        command = [sys.executable, str(programs.PINNED_SCRIPT), "--cached", NAME]
        path = control.run(command, extra_environment=os.environ).strip()
    return {NAME: Path(path, NAME)} if path else {}


def binds(programs_folder: Path) -> list[list[str]]:
    """Return the bind mount that covers the distribution's program on a host. Agents do not search PATH."""
    selected, installed = programs_folder / NAME, shutil.which(NAME, path=control.SERVICE_PATH)
    return [[str(selected.readlink()), installed]] if installed and selected.is_symlink() else []


def version(pid: int) -> str:
    """Return the name and version of a running wireguard-go, such as `wireguard-go v0.0.20220316`."""
    return control.run([f"/proc/{pid}/exe", "--version"]).splitlines()[0]
