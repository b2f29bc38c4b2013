"""Freezes a process and waits until all of its threads have stopped, since signals arrive asynchronously."""

import os
import signal
import time
from pathlib import Path

WITHIN_S = 5.0


def freeze(pid: int) -> None:
    """Send SIGSTOP and wait until every thread has stopped. Raises AssertionError if one does not."""
    os.kill(pid, signal.SIGSTOP)
    end = time.monotonic() + WITHIN_S
    while running := [path.parent.name for path in Path(f"/proc/{pid}/task").glob("*/stat") if not _is_stopped(path)]:
        assert time.monotonic() < end, f"process {pid}: threads {', '.join(running)} were not stopped"
        time.sleep(0.001)


def _is_stopped(stat: Path) -> bool:
    """Whether a thread is stopped, or gone (proc_pid_stat(5): the state follows the name in brackets)."""
    try:
        return stat.read_text().rpartition(")")[2].split()[0] in "TtXZ"
    except FileNotFoundError, ProcessLookupError:
        return True
