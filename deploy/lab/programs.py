"""Locates the fixed versions of third-party programs that `deploy/setup/pinned.py` fetches or builds."""

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bgplb_lab.errors import MissingPrerequisite

DEPLOY = Path(__file__).resolve().parents[1]
PINNED_SCRIPT = DEPLOY / "setup" / "pinned.py"
PROGRESS_DELAY_S, PROGRESS_INTERVAL_S = 2.0, 60.0


def find(names: Sequence[str], log: Callable[[str], None]) -> dict[str, Path]:
    """Return each program's path, fetching or building it if needed; raises MissingPrerequisite on failure."""
    if not names:
        return {}
    started, timeout_s = time.monotonic(), PROGRESS_DELAY_S
    paths = stderr = ""
    command = [sys.executable, str(PINNED_SCRIPT), "--wait", *names]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            while True:
                try:
                    paths, stderr = process.communicate(timeout=timeout_s)
                    break
                except subprocess.TimeoutExpired:
                    elapsed = f"{(time.monotonic() - started) / 60:.0f} min so far"
                    log(f"preparing {', '.join(names)}; a first build takes several minutes ({elapsed})")
                    timeout_s = PROGRESS_INTERVAL_S
        finally:
            process.terminate()
    if process.returncode != 0:
        raise MissingPrerequisite(f"programs are missing: {stderr.strip()}")
    resolved = [Path(line) for line in paths.splitlines() if line.startswith("/")]  # skip progress lines
    return dict(zip(names, resolved, strict=True))
