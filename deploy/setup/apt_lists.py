"""Refresh the apt lists of this host and of the cached Debian systems, before the slow tests download packages.

    python3 deploy/setup/apt_lists.py

Mirrors delete superseded versions, so old lists name files that no longer exist. If the mirror cannot be reached, the
old lists stay in use. Exit code 8: a cached system's packages could not be downloaded.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

from pinned import LOG, PROGRAMS, package_lists
from steps import SetupError, run_logged, say


def update(apt: list[str], owner: str) -> None:
    """Run `apt-get update`, and warn if it fails."""
    failure = f"cannot refresh the apt lists of {owner}"
    if not run_logged([*apt, "update", "--error-on=any"], LOG, failure, tolerate_failure=True):
        say(f"{failure}; using the old ones (log: {LOG})")


def refresh_system(root: Path, fetched: list[str]) -> None:
    """Refresh a root file system's lists, and the archives from which its hosts install without a network."""
    settings = {
        "Dir": root,
        "Dir::State::status": root / "var/lib/dpkg/status",
        "APT::Install-Recommends": 1,
        "APT::Sandbox::User": "root",
    }
    apt = ["apt-get", *(f"-o{key}={value}" for key, value in settings.items())]
    update(apt, root.name)
    for names in fetched:
        run_logged([*apt, "install", "-y", "--download-only", *names.split(",")], LOG, f"cannot refresh {root}")


def main() -> int:
    """Refresh all lists, and return the exit code. Without root, no test needs them."""
    if os.geteuid() != 0:
        return 0
    LOG.parent.mkdir(parents=True, exist_ok=True)
    try:
        update(["apt-get"], "this host")
        for program in PROGRAMS.values():
            if program.module == "debian" and program.path.exists():
                refresh_system(program.path, package_lists(program)[1:])
    except SetupError as problem:
        say(f"failed: {problem}", stream=sys.stderr)
        return 8
    return 0


if __name__ == "__main__":
    sys.exit(main())
