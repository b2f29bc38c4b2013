"""Up to 0.5.0, daemons ran from the package's own files: a virtual environment in /usr/lib/bgplb.

dpkg deletes those in an upgrade, so the package's preinst saves them. They stay until the last such daemon has stopped.
The functions raise OSError.
"""

import os
import shutil
from pathlib import Path

PYTHON = "bin/python3"
"""What these daemons have as their command."""


def put_back(home: Path) -> None:
    """Return the files that preinst has saved, if any."""
    if not (saved := home / "saved").exists():
        return
    for name in ("lib", PYTHON, "pyvenv.cfg"):
        if os.path.lexists(saved / name):
            shutil.rmtree(home / name, ignore_errors=True)
            (saved / name).replace(home / name)
    shutil.rmtree(saved)


def remove(home: Path) -> None:
    """Delete all but PYTHON, which the caller replaces in one step."""
    shutil.rmtree(home / "lib", ignore_errors=True)
    (home / "pyvenv.cfg").unlink(missing_ok=True)
