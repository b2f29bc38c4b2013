"""Locates the fixed versions of third-party programs that `deploy/setup/pinned.py` fetches or builds."""

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bgplb_lab.errors import MissingPrerequisite

DEPLOY = Path(__file__).resolve().parents[1]
MAKER = DEPLOY / "setup" / "pinned.py"
SILENT_S, SAY_EVERY_S = 2.0, 60.0


def find(names: Sequence[str], say: Callable[[str], None]) -> dict[str, Path]:
    """Return each program's path, fetching or building it if needed; raises MissingPrerequisite on failure."""
    if not names:
        return {}
    began, timeout_s = time.monotonic(), SILENT_S
    paths = stderr = ""
    command = [sys.executable, str(MAKER), "--wait", *names]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            while True:
                try:
                    paths, stderr = process.communicate(timeout=timeout_s)
                    break
                except subprocess.TimeoutExpired:
                    passed = f"{(time.monotonic() - began) / 60:.0f} min so far"
                    say(f"preparing {', '.join(names)}; a first build takes several minutes ({passed})")
                    timeout_s = SAY_EVERY_S
        finally:
            process.terminate()
    if process.returncode != 0:
        raise MissingPrerequisite(f"programs are missing: {stderr.strip()}")
    found = [Path(line) for line in paths.splitlines() if line.startswith("/")]  # skip progress lines
    return dict(zip(names, found, strict=True))
