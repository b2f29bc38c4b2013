"""The virtual environment `.venv`: exactly the packages of requirements.lock, and this repository, editable.

Installation is reproducible: no resolver runs, and the lock has every file's hash. Only this repository is built from
source, with a build back end that is also locked.
"""

from __future__ import annotations

import hashlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from interpreter import Interpreter
from steps import run_logged, say

ROOT = Path(__file__).resolve().parents[2]
VENV = ROOT / ".venv"
STAMP = VENV / "bgplb-setup.json"
LOG = ROOT / "build" / "setup.log"
LOCK = ROOT / "requirements.lock"
FINGERPRINTED = ("requirements.lock", "pyproject.toml", "setup.py")
DOWNLOADS = 4
"""The number of downloads that run at the same time."""
NOT_LOCKED = ("bgplb", "pip")
"""Packages that stay in `.venv` even if the lock omits them. If it lists pip, that version is enforced."""
NOT_PRECOMPILED = r"/site-packages/kubernetes/(aio/)?client/(api|models)/"
"""Generated modules that bgplb does not use. They have 40 % of all lines in `.venv`."""


def canonical(name: str) -> str:
    """A distribution's name as package indexes compare it."""
    return re.sub(r"[-_.]+", "-", name).lower()


def pins(text: str) -> dict[str, str]:
    """The packages that the text of a requirements file pins, and their versions."""
    found = re.findall(r"^([\w.-]+)(?:\[[^]]*\])?==(\S+)", text, re.MULTILINE)
    return {canonical(name): version for name, version in found}


def locked() -> dict[str, str]:
    """The lock's packages and their versions."""
    return pins(LOCK.read_text())


def installed() -> dict[str, str]:
    """The packages in `.venv` and their versions, by the names of their folders there."""
    names = (path.name[: -len(".dist-info")] for path in VENV.glob("lib/python3*/site-packages/*.dist-info"))
    return {canonical(name): version for name, _, version in (each.partition("-") for each in names)}


def extraneous_packages() -> list[str]:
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


def environment_state(python: Interpreter) -> str:
    """Return `ready`, `stale` (can be updated in place) or `absent` (must be created)."""
    present = installed()
    if python.path != str(VENV / "bin" / "python") or "pip" not in present:
        return "absent"
    try:
        stamp = json.loads(STAMP.read_text())
    except (OSError, ValueError):
        return "stale"
    complete = locked().items() <= present.items() and "bgplb" in present
    return "ready" if complete and stamp == fingerprint(python) else "stale"


def install_locked(pip: list[str]) -> None:
    """Install the locked packages that `.venv` lacks. pip alone would fetch and compile them one by one."""
    failure = "cannot install the Python packages"
    # No resolver: with one, what is installed depends on what was released since the lock was made.
    exactly = ["--no-deps", "--require-hashes", "-r"]
    entries = LOCK.read_text().replace("\\\n", " ").splitlines()
    options = [entry for entry in entries if entry.startswith("-")]
    present = installed().items()
    missing = [entry for entry in entries if not pins(entry).items() <= present]
    with TemporaryDirectory(dir=LOG.parent) as folder, ThreadPoolExecutor(DOWNLOADS) as pool:

        def download(index: int) -> None:
            part = Path(folder, f"part-{index}.txt")
            part.write_text("\n".join([*options, *missing[index::DOWNLOADS]]))
            run_logged([*pip, "download", "--dest", folder, *exactly, str(part)], LOG, failure, quiet=index > 0)

        list(pool.map(download, range(min(DOWNLOADS, len(missing)))))
        local = ["--no-index", "--find-links", folder]
        run_logged([*pip, "install", "--no-compile", *local, *exactly, LOCK.name], LOG, failure)
    # Some packages ship files that are not valid Python, which pip ignores too.
    compile_all = [pip[0], "-m", "compileall", "-qq", "-j0", "-x", NOT_PRECOMPILED, str(VENV / "lib")]
    run_logged(compile_all, LOG, failure, tolerate_failure=True)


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
    install_locked(pip)
    if extraneous_packages():
        run_logged(
            [*pip, "uninstall", "--yes", *extraneous_packages()], LOG, "cannot remove packages that are not in the lock"
        )
    say("installing bgplb itself into .venv (editable)")
    # The build back end is one of the locked packages: no second, unpinned download for it.
    run_logged(
        [*pip, "install", "--no-deps", "--no-build-isolation", "-e", "."], LOG, "cannot install bgplb into .venv"
    )
    run_logged([*pip, "check"], LOG, f"{LOCK.name} is incomplete (run `make lock`)")
    STAMP.write_text(json.dumps(fingerprint(python)))
