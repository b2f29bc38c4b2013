"""The virtual environment `.venv`: exactly the packages of requirements.lock, and this repository, editable.

Installation is reproducible: no resolver runs, and the lock has every file's hash. Only this repository is built from
source, with a build back end that is also locked.
"""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path

from interpreter import Interpreter
from steps import run_logged, say

ROOT = Path(__file__).resolve().parents[2]
VENV = ROOT / ".venv"
STAMP = VENV / "bgplb-setup.json"
LOG = ROOT / "build" / "setup.log"
LOCK = ROOT / "requirements.lock"
FINGERPRINTED = ("requirements.lock", "pyproject.toml", "setup.py")
NOT_LOCKED = ("bgplb", "pip")
"""Packages that stay in `.venv` even if the lock omits them. If it lists pip, that version is enforced."""


def canonical(name: str) -> str:
    """A distribution's name as package indexes compare it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def locked() -> dict[str, str]:
    """The lock's packages and their versions."""
    pins = re.findall(r"^([\w.-]+)(?:\[[^]]*\])?==(\S+)", LOCK.read_text(), re.MULTILINE)
    return {canonical(name): version for name, version in pins}


def installed() -> dict[str, str]:
    """The packages in `.venv` and their versions, by the names of their folders there."""
    names = (path.name[: -len(".dist-info")] for path in VENV.glob("lib/python3*/site-packages/*.dist-info"))
    return {canonical(name): version for name, _, version in (each.partition("-") for each in names)}


def strangers() -> list[str]:
    """Packages in `.venv` that are not in the lock, usually left from an older one."""
    return sorted(set(installed()) - set(locked()) - set(NOT_LOCKED))


def fingerprint(python: Interpreter) -> dict[str, str]:
    """Return the digest of the dependency files, the Python version and the checkout path.

    `.venv` must be updated if these differ from the values saved in it.
    """
    digest = hashlib.sha256()
    for name in FINGERPRINTED:
        digest.update((ROOT / name).read_bytes())
    # Scripts in .venv carry its absolute path, so a moved clone needs new ones.
    return {"files": digest.hexdigest(), "python": python.version, "folder": str(ROOT)}


def environment_state(python: Interpreter | None) -> str:
    """Return `ready`, `stale` (can be updated in place) or `absent` (must be created)."""
    present = installed()
    if python is None or python.path != str(VENV / "bin" / "python") or "pip" not in present:
        return "absent"
    try:
        stamp = json.loads(STAMP.read_text())
    except (OSError, ValueError):
        return "stale"
    complete = locked().items() <= present.items() and "bgplb" in present
    return "ready" if complete and stamp == fingerprint(python) else "stale"


def build_environment(python: Interpreter, state: str) -> None:
    """Sync `.venv` with the lock file and install this repository into it.

    Raises:
        SetupError: a package is unavailable or has the wrong hash, or the lock is incomplete.
    """
    if state == "absent":
        say(f"creating .venv with Python {python.version}")
        run_logged([python.path, "-m", "venv", "--clear", str(VENV)], LOG, "cannot create .venv")
    STAMP.unlink(missing_ok=True)
    pip = [str(VENV / "bin" / "python"), "-m", "pip", "--disable-pip-version-check", "--no-input"]
    say(f"installing {len(locked())} Python packages into .venv (about 30 s on a fast connection)")
    run_logged(
        # No resolver: with one, what is installed depends on what was released since the lock was made.
        [*pip, "install", "--no-deps", "--require-hashes", "-r", LOCK.name],
        LOG,
        "cannot install the Python packages",
    )
    if strangers():
        run_logged([*pip, "uninstall", "--yes", *strangers()], LOG, "cannot remove packages that are not in the lock")
    say("installing bgplb itself into .venv (editable)")
    # The build back end is one of the locked packages: no second, unpinned download for it.
    run_logged(
        [*pip, "install", "--no-deps", "--no-build-isolation", "-e", "."], LOG, "cannot install bgplb into .venv"
    )
    run_logged([*pip, "check"], LOG, f"{LOCK.name} is incomplete (run `make lock`)")
    STAMP.write_text(json.dumps(fingerprint(python)))
